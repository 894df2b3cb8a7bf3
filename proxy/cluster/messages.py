"""What the frames between nodes say, apart from records: each kind's body to a value and back.

Every decoder reads the fields it knows, checks each number, and skips what follows.

A node asks each peer it can reach for its changes and repeats that each 500 ms until it is
answered. The greeting stays the same meanwhile, so that an answer counts however long it takes.

HELLO (1): `u64` greeting, a number that names this question · `u64` epoch of the peer whose
changes we have, 0 when we lack something of it · `u64` position up to which we have them · `u64`
our wall clock in milliseconds · `u16` number of tables · `u8` each, ascending · 16 bytes mark of
our secret · `u8` 1: we know dids in OpenSIPS' form. As long as a node in reach does not, new calls
get one in the form that 0.1.0 knows. · `u8` 1: we take part in dividing the places of gateways. ·
`u8` number of later tables · `u8` each. Those are told, and are in the sums, while every node in
reach knows them; so nobody else notices them.

Nodes with other tables do not talk: both have a cluster for each set of tables they share. Nor do
nodes with other secrets: they could hold each other's calls, and would refuse them, for branches
and route cookies are made with it. The mark is the first half of HMAC-SHA-256 over `sipherd:
which secret a node has` and the `u16` cluster; the key is BLAKE2b-256 of the secret of `[node]`.
A HELLO that ends before it is of an earlier version, and nothing is asked of that one. A HELLO
that does not fit is counted (`hellos_refused`) and not answered: each of the two stays in
GREETING towards the other, unsynced, and says why in its status and, once a minute, in the log.
Beats and sharing tags go on, so that one of them acts all the same.

WELCOME (2): `u64` greeting · `u64` position from which our changes come · `u8` resumed. It
resumes when the epoch is ours and the position is still in our backlog; else the changes come
from now on, and the peer has to compare. With greeting 0, which nobody asked: changes come from
this position; compare, unless it is where you are. A node sends it to a peer that has fallen
behind its backlog, and to one that has been in reach for a second without a HELLO: that one has
not noticed that it was out of reach. While no change is under way, it is repeated each second
until an ACK of that position says `whole`.

Empty: it stays. DATA is taken in CATCHING_UP and FOLLOWING only. The table is in
`proxy/cluster/link.py`.

DATA (3): the sequence is the position where this batch ends · `u64` the position it follows ·
records. It holds the *present* state of every record that changed between the two, each once: the
backlog knows keys, not values. The receiver, at position P, takes it when `follows <= P < ends`,
and is then at `ends`; when `ends <= P` it has it already; when `follows > P` something is
missing, and it asks to go back.

ACK (4): the sequence is the receiver's position, *after its commit* · `u64` the epoch of those
changes · `u16` credit · `u8` gap · `u8` whole. At most `credit` frames (32) are under way without
one. `whole` says that nothing older is missing either (FOLLOWING). With `gap` the sender goes
back to that position, at most once in 100 ms, and takes the receiver for one that is not `whole`
until it says so again. What is not acknowledged within 400 ms is sent again, each time after
twice as long, up to 2 s.

A node that has a table switched off is never `whole`, and its `stable` stands still: all nodes
keep their tombstones as if it were away, until it has compared again.

A sender remembers its last 65,536 changes. A peer that is further behind, or a change ring that
was overrun, is answered with WELCOME 0. A slow peer costs its sender no memory beyond this, and
no worker ever waits for one.

A change of our edge may be in a record before its note has been read, and a peer's change of the
same record may come just then. What the two make together has then something that the peers have
not been told: it is told like any change.

BEAT (10), each 250 ms to every peer, whatever else is sent, and at once when one is heard that
was not; the sequence counts them:

`u64` wall clock in milliseconds · `u64` stable: what changed here before this moment of our clock
is at every node · `u64` root · `u64` our position · `u8` has a baseline · `u8` is a seed · `u16`
snapshots given and waited for · `u8` takes part (0 when an operator has taken it out) · `u16`
number of neighbours, each `u16` node, `u8` it hears us too · `u16` number of tags, each `u64`
epoch, `u16` holder, `u8` bytes of the name, name.

A node not heard for 1500 ms is down. A way to it works when both hear each other; else the
lowest-numbered node that is in reach and reaches it is the next hop. BYE (12): the sender leaves,
do not wait. `u8` 1: it takes no calls any more.

COUNTS (11): the sequence rises with each round · `u16` number (at most 1024), each `u64` count,
`u8` kind (1 profile, 2 pipe), `u8` bytes of the name, name.

Counts are absolute: what changed, each 200 ms; all, and once more what has become 0, each 5 s,
and at once when a node comes into reach or was started anew. Of one name the highest sequence of
the highest epoch holds. A count that is not repeated for 10 s is no longer counted, and none of a
node that left is. The cluster's count is the sum over the nodes. The name of a profile's count is
the profile, a zero byte, and the value; it is told only in clusters without the table of dialogs,
and only for the calls that the teller acts for.

PLACES (13) and ALLOT (14) divide the places on gateways; see `quota_messages.py`.

ROWS (20): what storage processes tell each other of provisioned rows; see
`proxy/storage/row_messages.py`.

EVENT (21): something that happened to a phone or a call, as `proxy/shm/history.py` encodes it.

STRAY (22): a datagram for a request that is under way at the receiver; see
`workers/runtime/anycast_messages.py`.

COPY (23): a datagram alone. A request: it is under way at the sender. A response: the sender does
not need it, and the receiver may have sent the same request.

AUTH_DROP (24): drop cached credentials. It is repeated until AUTH_DROP_ACK (25) returns the same
body; see `workers/clusterer/credential_sync.py`.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct, error
from typing import NamedTuple

from proxy.cluster.digests import BUCKETS, SUMS_BYTES
from proxy.cluster.settings import MARK_BYTES
from proxy.errors import BadFrame
from proxy.limits import bounds

_HELLO = Struct("<QQQQH")
_WELCOME = Struct("<QQB")
_ACK = Struct("<QHBB")
_SYNC_ASK = Struct("<QH")
_SNAPSHOT_END = Struct("<QQQ")
_SYNC_ACK = Struct("<QB")
_BEAT = Struct("<QQQQBBHBH")
_BEAT_NEIGHBOUR = Struct("<HB")
_BEAT_TAG = Struct("<QHB")
_COUNTS_TOLD_ENTRY = Struct("<QBB")


class FrameKind(IntEnum):
    """Cluster frame types. A node counts and drops frames of an unknown type."""

    HELLO = 1
    WELCOME = 2
    DATA = 3
    ACK = 4
    SYNC_ASK = 5
    SYNC_LATER = 6
    SNAPSHOT = 7
    SNAPSHOT_END = 8
    SYNC_ACK = 9
    BEAT = 10
    COUNTS = 11
    BYE = 12
    PLACES = 13
    ALLOT = 14
    ROWS = 20
    EVENT = 21
    STRAY = 22
    COPY = 23
    AUTH_DROP = 24
    AUTH_DROP_ACK = 25


class Hello(NamedTuple):
    """HELLO message: subscribes to a peer's changes, starting at the sender's position."""

    greeting: int
    epoch: int  # the recipient's epoch for which the sender has all changes, or 0
    position: int
    wall_ms: int
    tables: tuple[int, ...]
    mark: bytes = b""  # fingerprint of the sender's secret; empty from earlier versions
    knows_dids: bool = True  # dialog IDs in OpenSIPS' format
    has_places: bool = False  # takes part in gateway channel quotas
    later: tuple[int, ...] = ()  # tables that earlier versions lack

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        head = _HELLO.pack(self.greeting, self.epoch, self.position, self.wall_ms, len(self.tables))
        flags = bytes((self.knows_dids, self.has_places, len(self.later), *self.later))
        return head + bytes(self.tables) + self.mark + (flags if self.mark else b"")

    @classmethod
    def decode(cls, body: bytes) -> Hello:
        """Parse a HELLO frame body."""
        greeting, epoch, position, wall_ms, count = unpack(_HELLO, body, 0)
        tables = cut(body, _HELLO.size, count)
        at = _HELLO.size + count
        mark = cut(body, at, MARK_BYTES) if len(body) > at else b""
        flags = body[at + MARK_BYTES :].ljust(3, b"\0")
        known = flags[0] > 0, flags[1] > 0, tuple(flags[3 : 3 + flags[2]])
        return cls(greeting, epoch, position, wall_ms, tuple(tables), mark, *known)


class Welcome(NamedTuple):
    """WELCOME message: the sender's changes follow from `position`.

    Unless `resumed` is set, the recipient must resynchronize. A `greeting` of 0 marks an
    unsolicited WELCOME, for example when the recipient has fallen behind the backlog.
    """

    greeting: int
    position: int
    resumed: bool

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        return _WELCOME.pack(self.greeting, self.position, self.resumed)

    @classmethod
    def decode(cls, body: bytes) -> Welcome:
        """Parse a WELCOME frame body."""
        greeting, position, resumed = unpack(_WELCOME, body, 0)
        return cls(greeting, position, bool(resumed))


DATA_HEAD = Struct("<Q")  # the position that the batch follows; the frame's sequence is its end
SNAPSHOT_HEAD = Struct("<Q")  # the request ID; the frame's sequence is its number in the snapshot


class Ack(NamedTuple):
    """ACK message: the sender has committed all changes up to the frame's sequence."""

    epoch: int  # epoch of the acknowledged changes
    credit: int  # maximum number of frames in flight
    gap: bool  # changes are missing: retransmit from this position
    whole: bool  # no older changes are missing either

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        return _ACK.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> Ack:
        """Parse an ACK frame body."""
        epoch, credit, gap, whole = unpack(_ACK, body, 0)
        return cls(epoch, credit, bool(gap), bool(whole))


class SyncAsk(NamedTuple):
    """SYNC_ASK message: requests all records of the buckets whose checksums differ."""

    question: int
    sums: bytes

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        return _SYNC_ASK.pack(self.question, BUCKETS) + self.sums

    @classmethod
    def decode(cls, body: bytes) -> SyncAsk:
        """Parse a SYNC_ASK frame body."""
        question, buckets = unpack(_SYNC_ASK, body, 0)
        if buckets != BUCKETS:
            raise BadFrame(f"checksums for {buckets} buckets instead of {BUCKETS}")
        return cls(question, cut(body, _SYNC_ASK.size, SUMS_BYTES))


class SnapshotEnd(NamedTuple):
    """SNAPSHOT_END message: the record count and digest of the completed snapshot."""

    question: int
    records: int
    digest: int

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        return _SNAPSHOT_END.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> SnapshotEnd:
        """Parse a SNAPSHOT_END frame body."""
        return cls(*unpack(_SNAPSHOT_END, body, 0))


class SyncAck(NamedTuple):
    """SYNC_ACK message: acknowledges the snapshot frames below the frame's sequence."""

    question: int
    gap: bool

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        return _SYNC_ACK.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> SyncAck:
        """Parse a SYNC_ACK frame body."""
        question, gap = unpack(_SYNC_ACK, body, 0)
        return cls(question, bool(gap))


class Beat(NamedTuple):
    """Heartbeat (BEAT) message, with the node state that peers need continuously."""

    wall_ms: int
    stable_ms: int  # the sender's changes before this time have reached every node
    root: int
    position: int  # end of the sender's change stream
    synced: bool
    seed: bool
    serving: int  # snapshots that the sender is serving or has deferred
    enabled: bool
    neighbours: tuple[tuple[int, bool], ...]  # live peers, and whether each link is two-way
    tags: tuple[tuple[str, int, int], ...]  # name, epoch, holder

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        pieces = [
            _BEAT.pack(
                self.wall_ms,
                self.stable_ms,
                self.root,
                self.position,
                self.synced,
                self.seed,
                self.serving,
                self.enabled,
                len(self.neighbours),
            )
        ]
        pieces += [_BEAT_NEIGHBOUR.pack(node, mutual) for node, mutual in self.neighbours]
        pieces.append(len(self.tags).to_bytes(2, "little"))
        for name, epoch, holder in self.tags:
            text = name.encode()
            pieces += [_BEAT_TAG.pack(epoch, holder, len(text)), text]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> Beat:
        """Parse a heartbeat frame body."""
        wall, stable, root, position, synced, seed, serving, enabled, count = unpack(_BEAT, body, 0)
        if count > bounds.CLUSTER_NODES:
            raise BadFrame(f"a node with {count} neighbours")
        at = _BEAT.size
        neighbours = []
        for _ in range(count):
            node, mutual = unpack(_BEAT_NEIGHBOUR, body, at)
            neighbours.append((node, bool(mutual)))
            at += _BEAT_NEIGHBOUR.size
        tags = cls._tags(body, at)
        return cls(
            wall,
            stable,
            root,
            position,
            bool(synced),
            bool(seed),
            serving,
            bool(enabled),
            tuple(neighbours),
            tags,
        )

    @classmethod
    def _tags(cls, body: bytes, at: int) -> tuple[tuple[str, int, int], ...]:
        count = int.from_bytes(cut(body, at, 2), "little")
        if count > bounds.CLUSTER_TAGS:
            raise BadFrame(f"a node with {count} sharing tags")
        at += 2
        found = []
        for _ in range(count):
            epoch, holder, length = unpack(_BEAT_TAG, body, at)
            at += _BEAT_TAG.size
            found.append((text_of(cut(body, at, length)), epoch, holder))
            at += length
        return tuple(found)


class CountsTold(NamedTuple):
    """COUNTS message: the sender's absolute counts, as (kind, name, count) tuples.

    The frame's sequence determines which values are newer.
    """

    counts: tuple[tuple[int, bytes, int], ...]

    def encode(self) -> bytes:
        """Serialize the message to a frame body."""
        pieces = [len(self.counts).to_bytes(2, "little")]
        for kind, name, count in self.counts:
            pieces += [_COUNTS_TOLD_ENTRY.pack(count, kind, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> CountsTold:
        """Parse a COUNTS frame body."""
        number = int.from_bytes(cut(body, 0, 2), "little")
        if number > bounds.COUNTS_PER_FRAME:
            raise BadFrame(f"a frame of {number} counts")
        at = 2
        found = []
        for _ in range(number):
            count, kind, length = unpack(_COUNTS_TOLD_ENTRY, body, at)
            at += _COUNTS_TOLD_ENTRY.size
            found.append((kind, cut(body, at, length), count))
            at += length
        return cls(tuple(found))


def question_of(body: bytes) -> int:
    """Return the snapshot request ID in a SYNC_LATER or SNAPSHOT body."""
    question: int = unpack(SNAPSHOT_HEAD, body, 0)[0]
    return question


def unpack(form: Struct, body: bytes, at: int) -> tuple[int, ...]:
    """Unpack integers at offset `at`; raise `BadFrame` if the body is too short."""
    try:
        return form.unpack_from(body, at)
    except error:
        raise BadFrame(f"a truncated body of {len(body)} bytes") from None


def cut(body: bytes, at: int, length: int) -> bytes:
    """Return `length` bytes at offset `at`; raise `BadFrame` if the body is too short."""
    if at + length > len(body):
        raise BadFrame(f"a truncated body of {len(body)} bytes")
    return body[at : at + length]


def text_of(name: bytes) -> str:
    """Decode a sharing tag name; raise `BadFrame` if it is invalid."""
    if not 0 < len(name) <= bounds.TAG_NAME_BYTES:
        raise BadFrame(f"a sharing tag name of {len(name)} bytes")
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise BadFrame("a sharing tag name that is not UTF-8") from None

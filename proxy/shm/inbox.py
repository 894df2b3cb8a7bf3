"""A worker's inbox: a ring buffer in shared memory through which other workers pass it the datagrams of its calls.

Producers append under a robust lock, and the single consumer (the owner) reads without one. Storing
the head commits a message, so a producer that dies leaves nothing to repair. The tail advances
before a message is processed, so a message that crashes its worker is not read again. A new
consumer continues at the tail.

Layout, by byte offset:

- 4096: robust mutex
- 4144: u64 head
- 4160: u64 tail
- 4168: u32 sleep state of the owner
- 8192: the ring, whose size is a power of two

A message has u32 total size (a multiple of 8), u16 listener, u16 address length, u32 data length,
u32 0, u64 received_ns, the address and the data.

Head and tail count bytes and never wrap. A message is contiguous; `0xFFFFFFFF` as its first word
means "continue at the start of the ring". The owner also rewinds an empty ring once it is past the
first 128 KiB, so that this part stays in the CPU cache and the rest uses no memory until needed.
Producers must not rewind early: skipped bytes count as used until the owner reads again, which
would leave little space while it is stalled.

Wake-up protocol: the owner stores its sleep state, fences, and compares head and tail. A producer
stores the head, fences, and reads the sleep state. At least one of them sees the other's store. The
state is not cleared before the wake-up, so a producer killed at that point delays the message only
until the next message or the owner's own timeout.
"""

from __future__ import annotations

from proxy.errors import LockTimeout, ShmError
from proxy.shm import layout
from proxy.shm.arena import BUSY, OWNER_DIED, Arena

FILE_TYPE_TAG = b"inbox"
FILE_LAYOUT_DESCRIPTION = "lock head | tail sleeping | ring: need listener address_length length 0 received_ns bytes"
NORMAL_LOCK_TIMEOUT_NS = 200_000_000  # allows for a lock holder that has been descheduled
STUCK_LOCK_TIMEOUT_NS = 500_000  # applies once the long timeout has expired

_LOCK_OFFSET = layout.HEADER_BYTES
_WRITE_POSITION_OFFSET = _LOCK_OFFSET + layout.LOCK_BYTES
_READ_POSITION_OFFSET = _LOCK_OFFSET + layout.CACHE_LINE_BYTES
_WAKEUP_REQUEST_OFFSET = _READ_POSITION_OFFSET + 8
_RING_DATA_OFFSET = 2 * layout.HEADER_BYTES
_MESSAGE_HEADER_BYTES = 24
_RING_WRAP_MARKER = 0xFFFFFFFF  # wrap marker: the next message did not fit at the end
_CLEAR_LOW_BIT_MASK = 0xFFFFFFFE
_RESTART_EMPTY_RING_AFTER_BYTES = 1 << 17  # larger than any message
_LOCK_RESULT_BUSY = BUSY
_LOCK_RESULT_OWNER_DIED = OWNER_DIED


class InterProcessQueue:
    """A queue in shared memory through which other processes pass messages to one process.

    Any process may append a message. Only the owner of the inbox reads them.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.capacity_bytes = arena.size - _RING_DATA_OFFSET
        self.corruption_count = 0
        self.last_read_listener = 0  # metadata of the last message read
        self.last_read_sockaddr = b""
        self.last_read_received_ns = 0
        self.read_position_after_peek = 0  # position after that message
        self.is_lock_stuck = False  # the last push timed out waiting for the lock
        arena.lock_wait_ns = NORMAL_LOCK_TIMEOUT_NS

    @staticmethod
    def create(path: str | None = None, size: int = 4 * 1024 * 1024) -> InterProcessQueue:
        """Create an empty inbox with a ring buffer of `size` bytes, which must be a power of two.
        It is in anonymous shared memory if `path` is None.
        """
        if size < 4096 or size & (size - 1):
            raise ShmError(f"an inbox's size must be a power of two >= 4096, not {size}")
        total = _RING_DATA_OFFSET + size
        arena = layout.allocate_shared_file(path, total)
        arena.init_lock(_LOCK_OFFSET)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (size,))
        return InterProcessQueue(arena)

    @staticmethod
    def attach(path: str) -> InterProcessQueue:
        """Open an existing inbox file exclusively and reinitialise its lock."""
        inbox = InterProcessQueue.from_shared_memory(Arena.open_exclusive(path))
        inbox.arena.init_lock(_LOCK_OFFSET)
        return inbox

    @staticmethod
    def from_shared_memory(arena: Arena) -> InterProcessQueue:
        """Attach to the inbox in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(arena, header.sizes_and_offsets[0] + _RING_DATA_OFFSET != arena.size)
        return InterProcessQueue(arena)

    @staticmethod
    def open_as_sender(path: str) -> InterProcessQueue:
        """Open an inbox that another process created, in order to push messages."""
        return InterProcessQueue.from_shared_memory(Arena.open_shared(path))

    def clear(self) -> None:
        """Discard all queued messages. The inbox must have no consumer."""
        self.arena.put_u64(_READ_POSITION_OFFSET, self.arena.u64(_WRITE_POSITION_OFFSET))

    def erase_read_messages(self) -> None:
        """Overwrite the messages that have been read, which otherwise stay in the file. Any process may call this."""
        if not self._lock():
            return
        try:
            position = self.arena.u64(_WRITE_POSITION_OFFSET)
            end = self.arena.u64(_READ_POSITION_OFFSET) + self.capacity_bytes
            while position < end:
                offset = position & (self.capacity_bytes - 1)
                size = min(end - position, self.capacity_bytes - offset, _RESTART_EMPTY_RING_AFTER_BYTES)
                if not self.arena.is_zero(_RING_DATA_OFFSET + offset, size):  # unused pages stay clean
                    self.arena.zero(_RING_DATA_OFFSET + offset, size)
                position += size
        finally:
            self.arena.unlock(_LOCK_OFFSET)

    def push(self, listener_id: int, source_sockaddr: bytes, received_at_ns: int, data: bytes) -> bool:
        """Append a message to the inbox; return False if it is full or its lock timed out.

        Afterwards, wake the reading process with
        `workers.system.wakeups.wake_process_reading_inbox`.

        `data` is the message. For a received SIP message, `listener_id` is the ID of the listener,
        `source_sockaddr` the source address and `received_at_ns` the wall-clock time of arrival (0
        if not recorded).
        """
        total_bytes = (_MESSAGE_HEADER_BYTES + len(source_sockaddr) + len(data) + 7) & ~7
        if not self._lock():
            return False
        try:
            is_queued = self._append(total_bytes, listener_id, source_sockaddr, received_at_ns, data)
        finally:
            self.arena.unlock(_LOCK_OFFSET)
        # The owner stores its flag and then reads the head. We stored the head and will read the
        # flag. With a fence on both sides, at least one sees the other's store.
        self.arena.fence()
        return is_queued

    def _lock(self) -> bool:
        """Acquire the lock that senders need to append a message; return False on a timeout.

        The normal timeout is long enough to wait for a lock holder that the OS has descheduled. A
        failure usually loses the message, because most senders cannot try again later. After one
        timeout, this process uses a short timeout until it gets the lock again. A frozen lock
        holder therefore causes only one long wait in each process.
        """
        try:
            if self.arena.lock(_LOCK_OFFSET):
                self.arena.mark_consistent(_LOCK_OFFSET)
        except LockTimeout:
            self.is_lock_stuck, self.arena.lock_wait_ns = True, STUCK_LOCK_TIMEOUT_NS
            return False
        if self.is_lock_stuck:
            self.is_lock_stuck, self.arena.lock_wait_ns = False, NORMAL_LOCK_TIMEOUT_NS
        return True

    def _append(self, total_bytes: int, listener: int, sockaddr: bytes, received_ns: int, data: bytes) -> bool:
        head = self.arena.u64(_WRITE_POSITION_OFFSET)
        tail = self.arena.u64(_READ_POSITION_OFFSET)
        bytes_to_end = self.capacity_bytes - (head & (self.capacity_bytes - 1))
        padding = bytes_to_end if bytes_to_end < total_bytes else 0
        if total_bytes > self.capacity_bytes or head + padding + total_bytes - tail > self.capacity_bytes:
            return False
        offset = _RING_DATA_OFFSET + (head & (self.capacity_bytes - 1))
        if padding:
            self.arena.put_u32(offset, _RING_WRAP_MARKER)
            offset = _RING_DATA_OFFSET
        header = listener  # widen first: a C shift has the width of its operand
        length = len(sockaddr)
        self.arena.put_u64(offset, header << 32 | total_bytes | length << 48)
        self.arena.put_u64(offset + 8, len(data))
        self.arena.put_u64(offset + 16, received_ns)
        self.arena.put(offset + _MESSAGE_HEADER_BYTES, sockaddr)
        self.arena.put(offset + _MESSAGE_HEADER_BYTES + length, data)
        self.arena.put_u64(_WRITE_POSITION_OFFSET, head + padding + total_bytes)  # commit point
        return True

    def pop_batch(self, limit: int) -> list[tuple[int, bytes, int, bytes]]:
        """Remove and return up to `limit` messages from the inbox.

        Each is a tuple (listener ID, socket address, receive time in ns, data). Only the process
        that owns the inbox may call this.
        """
        messages: list[tuple[int, bytes, int, bytes]] = []
        while len(messages) < limit:
            data = self.pop_next()
            if data is None:
                break
            messages.append((self.last_read_listener, self.last_read_sockaddr, self.last_read_received_ns, data))
        return messages

    def pop_next(self) -> bytes | None:
        """Remove and return the next message, or None if the inbox is empty.

        Its metadata is left in the attributes `last_read_listener`, `last_read_sockaddr` and
        `last_read_received_ns`.
        """
        data = self.peek()
        self.remove_peeked_message()
        return data

    def peek(self) -> bytes | None:
        """Return the next message without removing it, or None if the inbox is empty.

        The message stays queued until `remove_peeked_message`, so it is read again if the reader
        crashes.
        """
        head = self.arena.u64(_WRITE_POSITION_OFFSET)
        tail = self.arena.u64(_READ_POSITION_OFFSET)
        while tail != head:
            bytes_to_end = self.capacity_bytes - (tail & (self.capacity_bytes - 1))
            offset = _RING_DATA_OFFSET + (tail & (self.capacity_bytes - 1))
            header = self.arena.u64(offset)
            total_bytes = header & _RING_WRAP_MARKER
            if total_bytes == _RING_WRAP_MARKER:
                tail += bytes_to_end
                continue
            address_length = header >> 48
            length = self.arena.u32(offset + 8)
            if (
                total_bytes > bytes_to_end
                or _MESSAGE_HEADER_BYTES + address_length + length > total_bytes
                or total_bytes & 7
            ):
                self.corruption_count += 1  # memory corruption: discard the ring's contents
                tail = head
                break
            self.last_read_listener = header >> 32 & 0xFFFF
            self.last_read_sockaddr = self.arena.copy(offset + _MESSAGE_HEADER_BYTES, address_length)
            self.last_read_received_ns = self.arena.u64(offset + 16)
            self.read_position_after_peek = tail + total_bytes
            data: bytes = self.arena.copy(offset + _MESSAGE_HEADER_BYTES + address_length, length)
            return data
        if tail & (self.capacity_bytes - 1) >= _RESTART_EMPTY_RING_AFTER_BYTES:
            tail = self._rewind_empty_ring(tail)
        self.read_position_after_peek = tail
        return None

    def _rewind_empty_ring(self, tail: int) -> int:
        """Restart an empty inbox at the start of its buffer, which stays in the CPU cache.

        Return the new read position. It is unchanged if the inbox is locked or no longer empty.
        """
        lock_result = self.arena.try_lock(_LOCK_OFFSET)
        if lock_result == _LOCK_RESULT_BUSY:
            return tail
        if lock_result == _LOCK_RESULT_OWNER_DIED:
            self.arena.mark_consistent(_LOCK_OFFSET)
        if self.arena.u64(_WRITE_POSITION_OFFSET) == tail:
            offset = tail & (self.capacity_bytes - 1)
            # if this process crashes now, its successor finds this marker at the tail
            self.arena.put_u32(_RING_DATA_OFFSET + offset, _RING_WRAP_MARKER)
            tail += self.capacity_bytes - offset
            self.arena.put_u64(_WRITE_POSITION_OFFSET, tail)
            self.arena.put_u64(_READ_POSITION_OFFSET, tail)
        self.arena.unlock(_LOCK_OFFSET)
        return tail

    def remove_peeked_message(self) -> int:
        """Remove the message that `peek` returned."""
        self.arena.put_u64(_READ_POSITION_OFFSET, self.read_position_after_peek)
        return 0

    def request_wakeup(self) -> bool:
        """Ask senders to wake the process that owns this inbox, which is about to sleep.

        Return False, and withdraw the request, if messages are already waiting.

        The request is stored as a counter in shared memory. An odd value is the ID of a pending
        request. The counter is incremented to an even value when the request ends.
        """
        request_id = self.arena.u32(_WAKEUP_REQUEST_OFFSET)
        self.arena.put_u32(_WAKEUP_REQUEST_OFFSET, (request_id + 1) | 1)
        self.arena.fence()
        if self.arena.u64(_WRITE_POSITION_OFFSET) == self.arena.u64(_READ_POSITION_OFFSET):
            return True
        self.cancel_wakeup_request()
        return False

    def cancel_wakeup_request(self) -> int:
        """Tell senders that the process which reads this inbox is awake, and so needs no wake-up
        for the next message.
        """
        self.arena.put_u32(_WAKEUP_REQUEST_OFFSET, (self.arena.u32(_WAKEUP_REQUEST_OFFSET) + 1) & _CLEAR_LOW_BIT_MASK)
        return 0

    def pending_wakeup_id(self) -> int:
        """Return the ID of the inbox owner's pending request to be woken, or 0 if there is none."""
        request_id = self.arena.u32(_WAKEUP_REQUEST_OFFSET)
        return request_id if request_id & 1 else 0

    def mark_reader_as_woken(self, wakeup_id: int) -> None:
        """Record that the inbox's owner has been woken, so that other senders do not wake it again.

        `wakeup_id` is the ID from `pending_wakeup_id`; a newer request is not affected. Call this
        after sending the wake-up, not before, because the sending process may crash in between.
        """
        self.arena.compare_swap_u32(_WAKEUP_REQUEST_OFFSET, wakeup_id, (wakeup_id + 1) & _CLEAR_LOW_BIT_MASK)

    @property
    def is_empty(self) -> bool:
        """True if no message is queued."""
        return self.arena.u64(_WRITE_POSITION_OFFSET) == self.arena.u64(_READ_POSITION_OFFSET)

    @property
    def used_bytes(self) -> int:
        """The number of bytes queued in the ring."""
        # read the tail first, or it could be ahead of the head that was read
        tail = self.arena.u64(_READ_POSITION_OFFSET)
        return self.arena.u64(_WRITE_POSITION_OFFSET) - tail

"""A judge of the requests and responses that one phone receives: the dialog rules of RFC 3261."""

from __future__ import annotations

from proxy.sip.header_ids import VIA
from proxy.sip.message import Message

Exchange = tuple[bytes, bytes, bytes, int]  # Call-ID, From tag, To tag and CSeq


class DialogChecker:
    """Follows all messages of one phone, and collects the rules that the server breaks."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.are_peers_silent = False  # if so, each 2xx that arrives is the server's own
        self.may_renumber_byes = False  # if so, a node may forward a BYE without knowing of its peer's copy
        self.unacknowledged: dict[Exchange, Message] = {}  # this phone's 2xx responses to the server's re-INVITEs
        self._by_branch: dict[tuple[bytes, str], Exchange] = {}
        self._sent_cseqs: dict[tuple[bytes, str], int] = {}  # of this phone's requests, by branch and method
        self._own_methods: dict[Exchange, str] = {}  # of the requests that the server has created
        self._invites: set[tuple[bytes, int]] = set()  # Call-ID and CSeq of those received
        self._sent_acks: set[Exchange] = set()
        self._completed: set[Exchange] = set()  # the INVITEs to which this phone has sent a final response

    def observe(self, message: Message, is_sent: bool) -> None:
        exchange = message.call_id, message.from_tag, message.to_tag, message.cseq
        is_answer = message.cseq_method == "INVITE" and 200 <= message.status < 300
        if is_sent:
            self._on_sent(message, exchange)
        elif message.is_request:
            self._on_request(message, exchange)
        elif self._sent_cseqs.get((message.branch, message.cseq_method), message.cseq) != message.cseq:
            self._report("the response has another CSeq than its request (§8.2.6.2)", message)
        elif is_answer and self.are_peers_silent and exchange in self._sent_acks:
            self._report("the 2xx is retransmitted after its ACK (§13.3.1.4)", message)

    def _on_sent(self, message: Message, exchange: Exchange) -> None:
        if message.is_request and self.may_renumber_byes:
            self._sent_cseqs[message.branch, message.method] = message.cseq
        if message.cseq_method == "ACK":
            self._sent_acks.add(exchange)
        elif message.cseq_method == "INVITE" and message.status >= 200 and exchange not in self._completed:
            self._completed.add(exchange)
            if message.status < 300 and exchange in self._own_methods:
                self.unacknowledged[exchange] = message

    def _on_request(self, request: Message, exchange: Exchange) -> None:
        is_forwarded = len(request.values(VIA)) > 1
        identity = exchange
        # A node that lacks the first copy's CSeq must choose one that is high enough in case that copy was lost. The
        # same branch makes it a retransmission otherwise (§17.2.3), whereas a new one would get 481.
        if self.may_renumber_byes and is_forwarded and request.method == "BYE":
            identity = (*exchange[:3], 0)
        if self._by_branch.setdefault((request.branch, request.method), identity) != identity:
            self._report("another request had this branch (§8.1.1.7)", request)
        if request.method == "INVITE":
            self._invites.add((request.call_id, request.cseq))
        if request.method == "ACK":
            if not is_forwarded and (request.call_id, request.cseq) not in self._invites:
                self._report("no INVITE had this CSeq (§13.2.2.4)", request)
            self.unacknowledged.pop(exchange, None)
        elif request.method == "CANCEL" or is_forwarded:
            return
        elif self._own_methods.setdefault(exchange, request.method) != request.method:
            self._report("another request had this CSeq (§12.2.1.1)", request)

    def _report(self, rule: str, message: Message) -> None:
        self.violations.append(f"{rule}:\n{message.data.decode()}")

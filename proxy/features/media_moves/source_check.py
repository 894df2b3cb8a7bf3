"""Lets a relay learn a party's address again if `strict-source` drops all of its RTP, as after NAT rebinding."""

from __future__ import annotations

from typing import Final

from proxy.features.media.rtp_activity import has_new_source
from proxy.features.media_moves.audio_check import AudioCheckJob
from proxy.features.media_moves.party_audio import PacketWatch, PartyAudio
from proxy.features.media_moves.remedies import repeat_offer

_OBSERVATION_S: Final = 2.0  # longer than the pauses of a party that sends comfort noise
_PAUSE_AFTER_OFFER_S: Final = 10.0


class SourceCheckJob(AudioCheckJob):
    """Re-INVITEs a party whose RTP has stopped while the relay drops RTP from another address.

    The offer reopens the relay's learning phase, so a third party's packets alone must not cause it.
    """

    async def run(self) -> None:
        """Compare two queries of the session, and repeat the offer if necessary."""
        if not self.may_try_remedy():
            return
        watch = PacketWatch(self)
        await watch.judge_parties()
        earlier = watch.latest
        await self.sleep(_OBSERVATION_S)
        if not self.may_try_remedy():
            return
        await watch.judge_parties()
        for index, is_moved in enumerate(map(has_new_source, watch.latest, earlier)):
            if is_moved and self.may_try_remedy() and self._should_send_without_ice(index):
                self.worker.log.info("RTP comes from a new address", call_id=self.conversation.calls[0].call_id)
                await repeat_offer(self, index)
                await self.sleep(_PAUSE_AFTER_OFFER_S)
                return

    def _should_send_without_ice(self, index: int) -> bool:
        audio = PartyAudio(self.conversation, self.conversation.parties[index])
        return audio.should_send and not audio.uses_ice

"""One query of this node's CDR copies. It only reads the index, and indexes what that lacks for itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.cdrs.completeness import Obstacle, Period, list_uncopied_periods
from workers.cdrs.files import CdrFiles, list_files_of_periods, read_cdrs_after
from workers.cdrs.index_files import IndexFiles
from workers.cdrs.index_part import IndexPart, build_part
from workers.cdrs.pages import FileOpener, PagedFile
from workers.cdrs.scratch import Scratch
from workers.cdrs.search import Call, search
from workers.cdrs.selection import Selection
from workers.cdrs.store import StoreState
from workers.settings.storage import DialogSettings
from workers.system.progress import report_progress

_CDR_DELAY_MS: Final = 3_600_000


class CdrQuery:
    """The calls of a period. `obstacles` says why some may be missing, and is final only after they have been read."""

    def __init__(
        self,
        settings: DialogSettings,
        state: StoreState,
        period: Period,
        obstacles: list[Obstacle],
        request_repair: Callable[[str], None],
    ) -> None:
        assert settings.cdr_file is not None
        assert settings.cdr_copy_directory is not None
        self._cdr_file, self._directory = settings.cdr_file, settings.cdr_copy_directory
        self._state, self._request_repair = state, request_repair
        self.period, self.obstacles = period, obstacles
        # A call belongs to the period of its best CDR, whose end may be a whole call away from that of another.
        self._margin_ms = settings.default_timeout * 1_000 + _CDR_DELAY_MS

    def read(self, selection: Selection, batch_size: int | None = None) -> Iterator[list[Call]]:
        """Yield the selected calls in batches, as `search` does."""
        wider, catalog = self.period.widen(self._margin_ms), self._state.catalog
        names = [
            name
            for name, segment in catalog.segments.items()
            if name in catalog.stored_bytes and wider.overlaps(segment.first_ms, segment.last_ms)
        ]
        with closing(Scratch()) as scratch:
            parts, index = [], IndexFiles(self._directory)
            if self.obstacles:
                for part in scratch.store_cdrs(self._read_uncopied_cdrs(wider)):
                    parts.append(part)
                    report_progress("reading new CDR", sum(each.row_count for each in parts))
            for count, name in enumerate(names):
                try:
                    for part in self._open_parts(name, index, scratch):
                        parts.append(part)
                        report_progress("opening segment", count, len(names))
                except OSError as error:
                    self._on_damage(name, error)
            yield from search(parts, self.period, selection, batch_size=batch_size)

    def _read_uncopied_cdrs(self, period: Period) -> Iterator[tuple[int, bytes]]:
        """Yield the CDRs of this node's files that its copies may lack."""
        position = self._state.position
        periods = [period] if position is None else list_uncopied_periods(self._state.catalog, period)
        files = CdrFiles(None, lambda text: self.obstacles.append(Obstacle(text)))
        try:
            for path in list_files_of_periods(self._cdr_file, periods, self._margin_ms):
                yield from files.read(str(path))
            if position is not None:
                yield from read_cdrs_after(self._cdr_file, position)
        except OSError as error:
            self.obstacles.append(Obstacle(f"{self._cdr_file} cannot be read: {error.strerror or error}"))

    def _open_parts(self, name: str, index: IndexFiles, scratch: Scratch) -> Iterator[IndexPart]:
        """Yield parts for all intact members of a segment."""
        path, catalog = self._directory / name, self._state.catalog
        size, start = path.stat().st_size, 0
        stops, open_segment = index.find_stops(name, size), _make_opener(path)
        while start < size:
            if stop := stops.get(start):
                index_path = index.find_path(name, start, stop)
                rebuild = partial(_rebuild_part, path, start, stop, index_path, scratch)
                pages = PagedFile(_make_opener(index_path), rebuild=rebuild)
            else:
                with open_segment() as file:
                    stop, content = build_part(file, start, min([size, *(each for each in stops if each > start)]))
                if stop == start:
                    break
                pages = scratch.store_part(content)
            yield IndexPart(pages, open_segment, partial(self._on_damage, name))
            start = stop
        if start < catalog.stored_bytes[name] == catalog.segments[name].size:
            self._on_damage(name, None)

    def _on_damage(self, name: str, error: OSError | None) -> None:
        path = self._directory / name
        if error is None:
            obstacle = Obstacle(f"{path} is damaged: the server repairs it if it can, so try again")
        else:
            obstacle = Obstacle(f"{path} cannot be read: {error.strerror}")
        if obstacle not in self.obstacles:
            self.obstacles.append(obstacle)
            if error is None:
                self._request_repair(name)


def _make_opener(path: Path) -> FileOpener:
    return lambda: open(path, "rb")


def _rebuild_part(segment: Path, start: int, stop: int, index_path: Path, scratch: Scratch) -> PagedFile:
    """Replace a file of the index for this query, and delete it, so that the server replaces it for later ones."""
    with suppress(OSError):
        index_path.unlink()
    with suppress(OSError), segment.open("rb") as file:
        rebuilt_stop, content = build_part(file, start, stop)
        if rebuilt_stop == stop:
            return scratch.store_part(content)
    raise SipherdError(f"{segment} was deleted or damaged during the query: try again.")

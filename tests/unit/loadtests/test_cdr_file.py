"""The reader of a running server's CDR file."""

from loadtests.nodes.cdr_file import read_cdr_file


def test_only_complete_lines_are_read_wherever_a_write_has_stopped(tmp_path):
    path = tmp_path / "cdr.jsonl"
    assert read_cdr_file(path) == []
    first, second = b'{"call_id": "a"}\n', '{"call_id": "\u00e4"}\n'.encode()
    for length in range(len(second)):
        path.write_bytes(first + second[:length])
        assert read_cdr_file(path) == [{"call_id": "a"}]
    path.write_bytes(first + second)
    assert read_cdr_file(path) == [{"call_id": "a"}, {"call_id": "\u00e4"}]

"""Replaces texts in the output of `sipherd cluster export`. The arguments are pairs of old and new text."""

import hashlib
import json
import sys
from base64 import b64decode, b64encode


def replace_texts(content: bytes, words: list[str]) -> bytes:
    for old, new in zip(words[::2], words[1::2], strict=True):
        content = content.replace(old.encode(), new.encode())
    return content


def rewrite_export(data: bytes, words: list[str]) -> bytes:
    export, digests = json.loads(replace_texts(data, words)), []
    for digest, encoded in export["contents"].items():
        content = replace_texts(b64decode(encoded), words)
        export["contents"][digest] = b64encode(content).decode()
        digests += [digest, hashlib.sha256(content).hexdigest()]
    return replace_texts(json.dumps(export).encode(), digests)


if __name__ == "__main__":
    sys.stdout.buffer.write(rewrite_export(sys.stdin.buffer.read(), sys.argv[1:]))

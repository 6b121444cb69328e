"""An encoder checks an enum's symbol that it gets as plain text. A compiled record refuses such text itself."""

from dataclasses import replace

import pytest

from epochfence.wire.bundled_codecs import get_encoder
from epochfence.wire.errors import EncodeError
from tests.vectors.values import RECORD

pytestmark = pytest.mark.interpreted


def test_a_known_symbol_is_written_like_its_member():
    encode = get_encoder("call_record")
    assert encode(replace(RECORD, status=str(RECORD.status))) == encode(RECORD)


def test_an_unknown_symbol_is_refused():
    with pytest.raises(EncodeError, match="symbols"):
        get_encoder("call_record")(replace(RECORD, status="LOST"))

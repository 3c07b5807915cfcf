"""The aggregator's chunked arithmetic equals that on whole fragments."""

from __future__ import annotations

import pytest
import torch

from tsugi_kpool.runlog import codec
from tsugi_kpool.runlog.objects import Contents, seal, unseal


@pytest.mark.parametrize("numel", [1, codec._CHUNK, 2 * codec._CHUNK + 77])
@pytest.mark.parametrize("encoding", codec.ENCODINGS)
def test_chunks_match_the_whole_fragment(encoding, numel):
    values, total = torch.randn(2, numel)
    whole, residual = codec.encode(3, values.clone(), encoding)
    sealed = b"".join(seal(b"key", "name", Contents({}, [codec.encode_(3, values, encoding)])))
    (part,) = unseal(b"key", "name", sealed).parts
    assert part[:2] == whole[:2] and torch.equal(part.data, whole.data)
    assert torch.equal(values, residual)

    decoded = codec.decode(whole, numel)
    expected = total + 0.25 * decoded
    codec.add_(total, part, 0.25)
    assert torch.equal(total, expected)
    if encoding == "float32" or numel > 1:  # quantized values are estimated from whole blocks
        tolerance = 1e-3 if encoding == "float32" else 0.1
        assert codec.square_sum(part, numel) == pytest.approx(float(decoded.double().square().sum()), rel=tolerance)
    with pytest.raises(ValueError, match=f"fragment 3 of {numel} values has"):
        codec.square_sum(part._replace(data=part.data[:-1]), numel)

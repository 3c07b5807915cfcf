"""Packing, unpacking and cross-rank checks of records."""

from __future__ import annotations

import math

import pytest
import torch

from tsugi_kpool.comm.records import RECORD_BYTES, StepInfo, check_fingerprints, check_headers, header_at, largest
from tsugi_kpool.pool.records import AdapterStats, FireRecord, mean_loss, pack_fire, unpack_fires

NAN = math.nan
MOMENT = StepInfo(epoch=2, step=7, active=(1, 3), router=99, drift_ms=4.5, scaled=1.0)
PARTS = {
    1: AdapterStats(m=1.0, n=2.0, n2=3.0, q=4.1, norm2=5.0, left_out=6.0, sent=7.0),
    3: AdapterStats(m=8.0, n=9.0, n2=10.0, q=11.0, norm2=12.0, left_out=13.0, sent=14.0),
}


def number(value: float) -> torch.Tensor:
    return torch.tensor(value, dtype=torch.float64)


def packed(part: AdapterStats) -> torch.Tensor:
    return torch.tensor(part, dtype=torch.float64)


def test_header_fields():
    assert header_at(MOMENT)[:3] == (2.0, 7.0, 2.0) and header_at(MOMENT)[4:] == (1.0, 4.5, 0.0, 0.0)
    assert PARTS[1].buffer == (1.0, 2.0, 3.0, 4.1, 5.0)


def test_fire_record_round_trip():
    header, loss = header_at(MOMENT), torch.tensor([1.5, 0.5], dtype=torch.float64)
    said = [
        FireRecord(header._replace(loss=1.5, loss_weight=0.5), PARTS[i], 77.0 + i, 0.1 * i, 1e-3 * i, 2.0 * i, 3.0 * i)
        for i in (1, 3)
    ]
    rows = [
        pack_fire(header, loss, packed(f.part), number(f.fingerprint), number(f.added), f.lr, (f.step_s, f.link_s))
        for f in said
    ]
    assert {row.numel() * row.element_size() for row in rows} == {RECORD_BYTES}
    codes = torch.cat(rows).view(torch.uint8)
    assert unpack_fires(codes, torch.ones(3)) == (said, True)
    for broken in (math.inf, NAN):
        assert unpack_fires(codes, torch.tensor([1.0, broken])) == (said, False)


def test_digest_covers_routing_and_fits_float64():
    digests = {
        header_at(moment, *more).digest
        for moment, more in [
            (MOMENT, ()),
            (MOMENT, ("what it is for",)),
            (StepInfo(2, 8, (1, 3), 99, 4.5, 1.0), ()),
            (StepInfo(2, 7, (1, 2), 99, 4.5, 1.0), ()),
            (StepInfo(2, 7, (1, 3), 98, 4.5, 1.0), ()),
        ]
    }
    assert len(digests) == 5 and all(digest == int(digest) and 2**32 < digest < 2**48 for digest in digests)
    # Drift is rank-local.
    assert header_at(StepInfo(2, 7, (1, 3), 99, 0.0, NAN)).digest == header_at(MOMENT).digest


def test_largest_and_mean_loss():
    assert largest([1.0, NAN, 3.0, 2.0]) == 3.0 and largest([NAN]) is None and largest([]) is None
    none = header_at(MOMENT)
    some = [none._replace(loss=loss, loss_weight=weight) for loss, weight in ((6.0, 3.0), (2.0, 1.0), (1.0, 0.5))]
    assert mean_loss(some[:2]) == 2.0  # 8 / 4
    assert mean_loss([none]) is None and mean_loss(some[2:]) == 2.0


@pytest.mark.parametrize(
    ("field", "values", "says"),
    [
        ("epoch", (2, 2, 3), "resumed from different checkpoints: epoch: ranks 4, 5 have 2, rank 6 has 3"),
        ("step", (1, 2, 1), "are at different steps: step: ranks 4, 6 have 1, rank 5 has 2"),
        ("active", (1, 2, 2), "have different numbers of active adapters: active: rank 4 has 1, ranks 5, 6 have 2"),
        ("digest", (8, 8, 9), "chose different adapters: digest: ranks 4, 5 have 8, rank 6 has 9"),
        ("scaled", (NAN, 1, 0), "do not all pass found_inf as a tensor"),
    ],
)
def test_header_mismatch_is_named(field, values, says):
    header = header_at(MOMENT)
    headers = [header._replace(**{field: float(value)}) for value in values]
    assert says in check_headers(headers, (4, 5, 6))
    assert check_headers([header, header, header], (4, 5, 6)) is None and check_headers([header], (4,)) is None


def test_check_ignores_missing_data_and_local_fields():
    header = header_at(MOMENT)
    others = [header._replace(scaled=NAN), header._replace(drift_ms=9.0, loss=1.0, loss_weight=0.0)]
    assert check_headers([*others, header], (0, 1, 2)) is None
    assert "rank 0 has no data, rank 1 has 1, rank 2 has 0" in check_headers(
        [header._replace(scaled=scaled) for scaled in (NAN, 1.0, 0.0)], (0, 1, 2)
    )


def test_fingerprints_name_the_minority():
    def says(*values):
        return check_fingerprints([float(v) for v in values], range(10, 10 + len(values)), adapter=3, step=8)

    assert says(5, 5, 5) is None and says(5) is None
    assert "adapter 3 differs across ranks at its FIRE in step 8" in says(5, 6, 5)
    assert "the weights on rank 11 differ from those on the other 2 ranks." in says(5, 6, 5)
    assert "the weights on ranks 10, 14 differ from those on the other 3 ranks." in says(1, 5, 5, 5, 2)
    # No majority.
    assert "weight fingerprints: rank 10 has 000000000005, rank 11 has 0000000000ff" in says(5, 255)

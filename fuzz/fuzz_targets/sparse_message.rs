//! Fuzzes the decoder of sparse messages. What it accepts must be in bounds, finite, and survive a round trip.
#![no_main]

#[path = "../../src/ops/sync/sparse_format.rs"]
mod format;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    // Decode for the size that the message claims, to get past that check.
    let claimed = data.get(4..).and_then(<[u8]>::first_chunk);
    let numel = claimed.map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
    if let Ok((levels, entries)) = format::decode(data, numel) {
        assert!(entries.is_sorted_by(|a, b| a.index < b.index));
        for entry in &entries {
            assert!((entry.index as usize) * format::BLOCK < numel);
            assert!(levels.magnitude(entry.level.into()).is_finite());
        }
        let (layout, mut again) = (format::Layout::new(numel, data.len()), data.to_vec());
        format::encode(&layout, levels, &entries, &mut again);
        assert_eq!(format::decode(&again, numel).unwrap().1, entries);
    }
});

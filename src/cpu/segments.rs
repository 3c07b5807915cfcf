//! The sequences of a packed batch: a forest of segments, in which a shared prefix is the parent of its continuations.

use crate::error::Result;
use crate::refuse;
use std::ops::Range;

/// Consecutive tokens that continue the same prefix.
pub struct Segment {
    pub tokens: Range<usize>,
    /// The index of an earlier segment.
    pub parent: Option<usize>,
    pub has_children: bool,
}

/// Segment `s` ends before token `ends[s]`, and continues segment `parents[s]`, or none if that is -1.
pub fn check_segments(
    op: &'static str,
    tokens: usize,
    ends: &[i64],
    parents: &[i64],
) -> Result<Vec<Segment>> {
    if ends.len() != parents.len() {
        refuse!(
            op,
            "ends has {} entries and parents has {}; both must have one per segment",
            ends.len(),
            parents.len()
        );
    }

    let mut segments: Vec<Segment> = Vec::with_capacity(ends.len());
    let mut start = 0;
    for (index, (&end, &parent)) in ends.iter().zip(parents).enumerate() {
        if !(start as i64..=tokens as i64).contains(&end) {
            refuse!(
                op,
                "ends[{index}] is {end}; it must be between the segment's start, {start}, and the number of tokens, {tokens}"
            );
        }
        if !(-1..index as i64).contains(&parent) {
            refuse!(
                op,
                "parents[{index}] is {parent}; it must be the index of an earlier segment, or -1 for none"
            );
        }

        let parent = usize::try_from(parent).ok();
        if let Some(parent) = parent {
            segments[parent].has_children = true;
        }
        segments.push(Segment {
            tokens: start..end as usize,
            parent,
            has_children: false,
        });
        start = end as usize;
    }

    if start != tokens {
        refuse!(
            op,
            "ends covers {start} tokens; it must cover all {tokens} tokens"
        );
    }
    Ok(segments)
}

/// Consecutive segments that include all their ancestors and descendants, so that one thread can compute them alone.
pub(crate) struct Tree {
    pub segments: Range<usize>,
    pub tokens: Range<usize>,
}

/// Splits a forest wherever no segment continues across the cut.
pub(crate) fn trees_of(segments: &[Segment]) -> Vec<Tree> {
    let mut trees = Vec::new();
    let (mut first, mut end) = (segments.len(), segments.len());
    for (index, segment) in segments.iter().enumerate().rev() {
        first = first.min(segment.parent.unwrap_or(index));
        if first == index {
            trees.push(Tree {
                segments: index..end,
                tokens: segment.tokens.start..segments[end - 1].tokens.end,
            });
            end = index;
        }
    }
    trees
}

/// Returns the token before each one in its sequence.
pub(crate) fn predecessors(segments: &[Segment]) -> Vec<Option<usize>> {
    let mut predecessors = Vec::new();
    let mut last_tokens: Vec<Option<usize>> = Vec::with_capacity(segments.len());
    for segment in segments {
        let mut last = segment.parent.and_then(|parent| last_tokens[parent]);
        predecessors.extend(segment.tokens.clone().map(|token| last.replace(token)));
        last_tokens.push(last);
    }
    predecessors
}

/// Cuts a range into pieces of this size, and a shorter last one.
pub(crate) fn chunks(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range
        .step_by(size)
        .map(move |start| start..end.min(start + size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_trees_stay_together_and_empty_segments_pass_their_prefix_on() {
        let segments = check_segments("test", 5, &[2, 3, 3, 4, 5], &[-1, -1, 0, 2, -1]).unwrap();
        let trees = trees_of(&segments).into_iter();
        let trees: Vec<_> = trees.map(|tree| (tree.segments, tree.tokens)).collect();
        assert_eq!(trees, [(4..5, 4..5), (0..4, 0..4)]);
        assert_eq!(
            predecessors(&segments),
            [None, Some(0), None, Some(1), None]
        );
    }
}

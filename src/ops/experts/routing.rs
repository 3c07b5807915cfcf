//! The tokens that each expert has got, and the division of the experts among threads.

use std::cmp::Reverse;
use std::ops::Range;

/// Experts per thread in a wave. More would even out the threads' times, and need more memory.
const PER_THREAD: usize = 4;

/// One token's choice of an expert.
#[derive(Clone, Copy)]
pub(super) struct Choice {
    pub token: usize,
    /// Which of the token's choices it is.
    pub rank: usize,
    /// Its row among the saved results of `gate_up`.
    pub row: usize,
}

/// The choices of one expert, in the order of their tokens.
pub(super) struct Group {
    pub expert: usize,
    pub choices: Vec<Choice>,
}

impl Group {
    /// The positions in `choices` of those that these tokens have made.
    pub fn positions_of(&self, tokens: &Range<usize>) -> Range<usize> {
        let before = |token: usize| self.choices.partition_point(|choice| choice.token < token);
        before(tokens.start)..before(tokens.end)
    }
}

/// Groups the choices of the wanted tokens by expert, the largest group first. A choice's row does not depend on what is wanted.
///
/// A choice of the index `experts` belongs to no group, and has no row.
pub(super) fn groups(
    indices: &[i64],
    per_token: usize,
    experts: usize,
    is_wanted: impl Fn(usize) -> bool,
) -> Vec<Group> {
    let empty = |expert| Group {
        expert,
        choices: Vec::new(),
    };
    let mut groups = Vec::from_fn(experts, empty);
    for (position, expert) in indices.iter().enumerate() {
        let Some(group) = groups.get_mut(*expert as usize) else {
            continue;
        };
        group.choices.push(Choice {
            token: position / per_token,
            rank: position % per_token,
            row: 0,
        });
    }

    let choices = groups.iter_mut().flat_map(|group| &mut group.choices);
    for (row, choice) in choices.enumerate() {
        choice.row = row;
    }

    for group in &mut groups {
        group.choices.retain(|choice| is_wanted(choice.token));
    }
    groups.retain(|group| !group.choices.is_empty());
    groups.sort_by_key(|group| Reverse(group.choices.len()));
    groups
}

/// Splits the groups into *waves*, which are computed one after the other.
///
/// In a wave of several groups, each thread computes whole experts, which needs no synchronization. Neighbors have similar sizes,
/// so the threads end at about the same time. An expert that would keep the others waiting is a wave by itself, and all threads
/// share its matmuls.
pub(super) fn waves(mut groups: &[Group], threads: usize) -> Vec<&[Group]> {
    let mut waves = Vec::new();
    while let Some(largest) = groups.first() {
        let count = groups.len().min(PER_THREAD * threads);
        let is_even = threads > 1 && threads * largest.choices.len() <= rows_of(&groups[..count]);
        let (wave, rest) = groups.split_at(if is_even { count } else { 1 });
        waves.push(wave);
        groups = rest;
    }
    waves
}

pub(super) fn rows_of(groups: &[Group]) -> usize {
    groups.iter().map(|group| group.choices.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tokens_keep_their_rows() {
        let groups = groups(&[2, 0, 2, 3, 0, 2], 2, 5, |token| token != 1);
        let rows = |group: &Group| group.choices.iter().map(|choice| choice.row).collect();
        let found: Vec<(usize, Vec<_>)> = groups
            .iter()
            .map(|each| (each.expert, rows(each)))
            .collect();
        assert_eq!(found, [(0, vec![0, 1]), (2, vec![2, 4])]);
    }

    #[test]
    fn a_busy_expert_is_shared_by_all_threads() {
        let indices: Vec<i64> = (0..400)
            .map(|token| if token < 200 { 0 } else { 1 + token % 10 })
            .collect();
        let groups = groups(&indices, 1, 11, |_| true);
        let lengths = |threads| -> Vec<_> {
            waves(&groups, threads)
                .into_iter()
                .map(<[_]>::len)
                .collect()
        };
        assert_eq!(lengths(2), [1, 8, 2]);
        assert_eq!(lengths(8), [1, 10]);
        assert_eq!(lengths(16), [1; 11]);
    }
}

//! `_delta_rule`, `_mamba2_scan` and their backward operators. `cpu::scan` has the kernels.

use crate::cpu::rows::Rows;
use crate::cpu::scan::{Rule, Scan};
use crate::cpu::segments::check_segments;
use crate::error::Result;
use crate::ops::activations::{rows, rows_like};
use crate::refuse;
use crate::tensor::{DType, TensorRef, shape};

/// The names of a rule's forward and backward operators.
pub fn names(rule: Rule) -> [&'static str; 2] {
    match rule {
        Rule::Delta => ["_delta_rule", "_delta_rule_backward"],
        Rule::Mamba2 => ["_mamba2_scan", "_mamba2_scan_backward"],
    }
}

/// The arguments that get no gradient. See [`check_segments`] and [`Scan`].
pub struct Options<'a> {
    pub ends: &'a [i64],
    pub parents: &'a [i64],
    pub initial: Option<TensorRef<'a>>,
}

pub fn check<'a>(
    op: &'static str,
    rule: Rule,
    [q, k, v, g, beta]: &[TensorRef<'a>; 5],
    options: &Options<'a>,
) -> Result<Scan<'a>> {
    let queries = rows(op, "q", q, "[tokens, key_heads, key_width]")?;
    let [tokens, key_heads] = queries.sizes();
    let [_, heads] = rows(op, "v", v, "[tokens, heads, value_width]")?.sizes();
    if [key_heads, heads, q.last(), v.last()].contains(&0) || !heads.is_multiple_of(key_heads) {
        let (q, v) = (shape(q.sizes()), shape(v.sizes()));
        refuse!(
            op,
            "q is {q} and v is {v}; their widths must be positive, and every head of q must serve the same positive number of heads of v"
        );
    }

    let of_values = [tokens, heads, v.last()].map(|size| size as i64);
    let mut scan = Scan {
        op,
        rule,
        q: queries,
        k: rows_like(op, "k", k, q.dtype(), q.sizes())?,
        v: rows_like(op, "v", v, q.dtype(), &of_values)?,
        g: rows_like(op, "g", g, DType::F32, &of_values[..2])?,
        beta: rows_like(op, "beta", beta, DType::F32, &of_values[..2])?,
        segments: check_segments(op, tokens, options.ends, options.parents)?,
        initial: None,
    };
    if let Some(initial) = &options.initial {
        scan.initial = Some(rows_like(
            op,
            "initial",
            initial,
            DType::F32,
            &scan.state_sizes(),
        )?);
    }
    Ok(scan)
}

pub fn check_grad<'a>(scan: &Scan<'_>, grad: &TensorRef<'a>) -> Result<Rows<'a, 2>> {
    let [tokens, heads] = scan.v.sizes();
    let sizes = [tokens, heads, scan.v.width()].map(|size| size as i64);
    rows_like(scan.op, "grad", grad, scan.v.dtype(), &sizes)
}

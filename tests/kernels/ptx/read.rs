//! Parses a kernel from a PTX file.

use super::{
    At, Carry, Instruction, Kernel, Multiply, NAMED, OfWarp, Shuffle, Slot, Space, Special, What,
    compute,
};
use std::collections::HashMap;

#[derive(Default)]
struct Reader {
    /// Registers, the outer scope first, and constants by their text.
    names: Vec<HashMap<String, Slot>>,
    labels: HashMap<String, usize>,
    branches: Vec<(usize, String)>,
    /// Offsets of the shared memory variables, and their total size.
    shared: HashMap<String, u64>,
    named: usize,
    kernel: Kernel,
}

/// The kernel `name` of one of these files.
pub fn kernel(files: &[&str], name: &str) -> Kernel {
    let entry = format!(".entry {name}(");
    let mut found = files.iter().filter_map(|file| file.split_once(&entry));
    let (before, after) = found.next().unwrap_or_else(|| panic!("no PTX has {name}"));
    let (head, body) = after.split_once("\n{").unwrap();
    let body = body.split_once("\n}").unwrap().0;

    let mut reader = Reader::default();
    // `.param .align 8 .b8 NAME_param_0[1896]`
    let size = head.split(['[', ']']).nth(1).unwrap();
    reader.kernel.parameter = size.parse().unwrap();
    let slot = reader.special(Special::Parameters);
    let parameter = HashMap::from([(format!("{name}_param_0"), slot)]);
    reader.names.push(parameter);
    // A variable that several kernels use is declared before them.
    let is_used = |line: &str| {
        line.split([' ', '['])
            .any(|word| word.starts_with("_Z") && body.contains(word))
    };
    let of_all = before.lines().filter(|line| {
        line.starts_with(".extern .shared") || (line.starts_with(".shared") && is_used(line))
    });
    let own = body
        .lines()
        .filter(|line| line.trim_start().starts_with(".shared"));
    of_all.chain(own).for_each(|line| reader.shared(line));
    let lines = body.lines().map(|line| line.split("//").next().unwrap());
    for statement in lines.collect::<Vec<_>>().join(" ").split(';') {
        reader.statement(statement);
    }
    for (at, label) in reader.branches {
        reader.kernel.code[at].what = What::Branch(reader.labels[&label]);
    }
    reader.kernel
}

/// Splits "a, {b, c}, [d]" into its three operands.
fn operands(text: &str) -> Vec<&str> {
    let (mut parts, mut depth, mut start) = (Vec::new(), 0, 0);
    for (i, c) in text.char_indices() {
        match c {
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[start..i].trim());
                start = i + 1;
            }
            _ => {}
        }
    }
    parts.push(text[start..].trim());
    parts
}

fn number(text: &str) -> Option<u64> {
    let hex = |digits| u64::from_str_radix(digits, 16).ok();
    if let Some(bits) = text.strip_prefix("0f").or(text.strip_prefix("0d")) {
        return hex(bits);
    }
    if let Some(digits) = text.strip_prefix("0x") {
        return hex(digits.trim_end_matches('U'));
    }
    let value = text.trim_end_matches('U').parse::<i128>().ok()?;
    Some(value as u64)
}

impl Reader {
    fn slot(&mut self) -> Slot {
        self.kernel.slots += 1;
        self.kernel.slots - 1
    }

    fn special(&mut self, what: Special) -> Slot {
        let slot = self.slot();
        self.kernel.special.push((slot, what));
        slot
    }

    /// Declares a shared variable, e.g. `.shared .align 16 .b8 scales[256];`. Without a size it is dynamic.
    fn shared(&mut self, line: &str) {
        let (name, size) = line.rsplit(' ').next().unwrap().split_once('[').unwrap();
        let at = match size.trim_end_matches("];") {
            "" => NAMED,
            size => {
                let at = self.named;
                self.named += size.parse::<usize>().unwrap().next_multiple_of(128);
                at
            }
        };
        assert!(self.named <= NAMED, "{line}");
        self.shared.insert(name.to_owned(), at as u64);
    }

    fn operand(&mut self, text: &str) -> Slot {
        if let Some(slot) = self.names.iter().rev().find_map(|scope| scope.get(text)) {
            return *slot;
        }
        let axis = |text: &str| "xyz".find(&text[text.len() - 1..]).unwrap();
        let slot = if let Some(value) = number(text).or(self.shared.get(text).copied()) {
            let slot = self.slot();
            self.kernel.constants.push((slot, value));
            slot
        } else if text == "%laneid" {
            self.special(Special::Lane)
        } else if text == "%tid.x" {
            self.special(Special::Thread)
        } else if text == "%ntid.x" {
            self.special(Special::Threads)
        } else if text.starts_with("%ctaid.") {
            self.special(Special::Block(axis(text)))
        } else if text.starts_with("%nctaid.") {
            self.special(Special::Blocks(axis(text)))
        } else {
            assert!(text.starts_with('%') && !text.contains('.'), "{text}");
            self.slot()
        };
        self.names[0].insert(text.to_owned(), slot);
        slot
    }

    fn list(&mut self, text: &str) -> Vec<Slot> {
        let inside = text.trim_start_matches('{').trim_end_matches('}');
        let slots = inside.split(',').map(|part| self.operand(part.trim()));
        slots.collect()
    }

    fn address(&mut self, text: &str) -> At {
        let inside = text.trim_start_matches('[').trim_end_matches(']');
        match inside.split_once('+') {
            Some((base, offset)) => At(self.operand(base), offset.parse().unwrap()),
            None => At(self.operand(inside), 0),
        }
    }

    fn statement(&mut self, mut text: &str) {
        loop {
            text = text.trim();
            if let Some(rest) = text.strip_prefix('{') {
                self.names.push(HashMap::new());
                text = rest;
            } else if let Some(rest) = text.strip_prefix('}') {
                self.names.pop();
                text = rest;
            } else if let Some((label, rest)) =
                text.split_once(':').filter(|(l, _)| l.starts_with('$'))
            {
                self.labels.insert(label.to_owned(), self.kernel.code.len());
                text = rest;
            } else {
                break;
            }
        }
        if let Some(declared) = text.strip_prefix(".reg ") {
            // Other registers are allocated on first use.
            if let Some((_, name)) = declared
                .split_once(' ')
                .filter(|(_, name)| !name.starts_with('%'))
            {
                let slot = self.slot();
                self.names.last_mut().unwrap().insert(name.to_owned(), slot);
            }
        }
        if text.is_empty() || text.starts_with('.') {
            return;
        }
        let mut guard = None;
        if let Some((predicate, rest)) =
            text.strip_prefix('@').and_then(|rest| rest.split_once(' '))
        {
            let name = predicate.trim_start_matches('!');
            guard = Some((self.operand(name), name.len() == predicate.len()));
            text = rest.trim();
        }
        let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let what = self.instruction(name, &operands(rest.trim()));
        self.kernel.code.push(Instruction { guard, what });
    }

    fn instruction(&mut self, name: &str, args: &[&str]) -> What {
        let words: Vec<&str> = name.split('.').collect();
        let bits = || -> u32 {
            let digits = words
                .last()
                .unwrap()
                .trim_start_matches(char::is_alphabetic);
            digits
                .parse()
                .unwrap_or_else(|_| panic!("unknown width of {name}"))
        };
        let space = match words.get(1) {
            Some(&"shared") => Space::Shared,
            _ => Space::Host,
        };
        match (words[0], args) {
            ("bra", [label]) => {
                self.branches
                    .push((self.kernel.code.len(), (*label).to_owned()));
                What::Branch(0)
            }
            ("ret", _) => What::Return,
            ("cp", [to, from, "16", rest @ ..]) if name == "cp.async.cg.shared.global" => {
                let bytes = rest.first().map(|bytes| self.operand(bytes));
                What::Copy(self.address(to), self.address(from), bytes)
            }
            ("cp", _) if name == "cp.async.commit_group" => What::Commit,
            ("cp", [left]) if name == "cp.async.wait_group" => What::Wait(self.operand(left)),
            ("bar", ["0"]) if words[1] == "sync" => What::Barrier,
            ("add" | "addc", [to, a, b]) if words[0] == "addc" || words[1] == "cc" => {
                let carry = Carry {
                    is_taken: words[0] == "addc",
                    is_left: words[1] == "cc",
                };
                let terms = [self.operand(a), self.operand(b)];
                What::Add(carry, self.operand(to), terms, bits())
            }
            ("mov", [to, from]) if to.starts_with('{') => {
                let to = self.list(to);
                let each = bits() / to.len() as u32;
                What::Split(to, self.operand(from), each)
            }
            ("mov", [to, from]) if from.starts_with('{') => {
                let from = self.list(from);
                let each = bits() / from.len() as u32;
                What::Join(self.operand(to), from, each)
            }
            ("atom", [to, at, value]) => What::Atomic(
                match words[words.len() - 2..] {
                    ["add", "u32"] => u32::wrapping_add,
                    ["max", "u32"] => u32::max,
                    _ => panic!("{name} is not known"),
                },
                space,
                self.operand(to),
                self.address(at),
                self.operand(value),
            ),
            ("ld", [to, from]) => What::Load(
                space,
                self.list(to),
                self.address(from),
                bits() as usize / 8,
            ),
            ("st", [to, from]) => What::Store(
                space,
                self.address(to),
                self.list(from),
                bits() as usize / 8,
            ),
            _ => match self.of_warp(name, &words, args) {
                Some(what) => What::OfWarp(what),
                None => {
                    let function =
                        compute::function(name).unwrap_or_else(|| panic!("{name} is not known"));
                    let mut from = [self.operand("0"); 4];
                    for (slot, text) in from.iter_mut().zip(&args[1..]) {
                        *slot = self.operand(text);
                    }
                    What::Compute(function, self.operand(args[0]), from)
                }
            },
        }
    }

    fn of_warp(&mut self, name: &str, words: &[&str], args: &[&str]) -> Option<OfWarp> {
        Some(match (name, args) {
            ("bar.warp.sync", ["-1"]) => OfWarp::Barrier,
            ("vote.sync.ballot.b32", [to, of, _]) => {
                OfWarp::Ballot(self.operand(to), self.operand(of))
            }
            (_, [to, value, by, clamp, _]) if words[0] == "shfl" => {
                let how = match words[2] {
                    "down" => Shuffle::Down,
                    "bfly" => Shuffle::Butterfly,
                    "idx" => Shuffle::Index,
                    _ => return None,
                };
                let (to, valid) = to
                    .split_once('|')
                    .map_or((*to, None), |(to, p)| (to, Some(p)));
                let valid = valid.map(|valid| self.operand(valid));
                let from = [value, by, clamp].map(|text| self.operand(text));
                OfWarp::Shuffle(how, self.operand(to), valid, from)
            }
            ("ldmatrix.sync.aligned.m8n8.x4.shared.b16", [to, from]) => {
                OfWarp::LoadMatrices(self.list(to), self.address(from), false)
            }
            ("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16", [to, from]) => {
                OfWarp::LoadMatrices(self.list(to), self.address(from), true)
            }
            ("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32", [d, a, b, c]) => {
                OfWarp::MultiplyBytes([d, a, b, c].map(|text| self.list(text)))
            }
            (_, [d, a, b, c]) if words[0] == "mma" => {
                let how = match name {
                    "mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32" => Multiply::Bf16,
                    "mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32" => Multiply::F16,
                    "mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32" => Multiply::Tf32,
                    "mma.sync.aligned.m8n8k4.row.col.f64.f64.f64.f64" => Multiply::F64,
                    _ => return None,
                };
                OfWarp::Multiply(how, [d, a, b, c].map(|text| self.list(text)))
            }
            _ => return None,
        })
    }
}

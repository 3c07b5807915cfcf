//! Encoding and decoding of the wire format, without I/O. Lengths are validated before reading, and never determine the
//! size of an allocation. `PROTOCOL.md` specifies the format, and `tests/document.rs` checks the specification against
//! this file.
//!
//! A new frame is a variant of `Body`, handled in `src/sideband/table.rs` and specified in `src/sideband/PROTOCOL.md`. Increase
//! the protocol version whenever an older node could receive bytes that it does not understand.

/// The protocol version, sent in the opening and in every frame. Increment it whenever an old node would reject or
/// misread a new one: a changed field size, order or meaning, a new body type, a wider range. Nodes with different
/// versions reject each other at the opening, so a decoder supports only one.
pub const VERSION: u8 = 1;
/// Maximum record size, excluding the two-byte length prefix.
pub const MAX_RECORD: usize = 4096;
/// Encoded size of an [`Opening`], including the magic, version and reserved zero byte.
pub const OPENING: usize = MAGIC.len() + 2 + Opening::BYTES;
/// Maximum number of entries in a gossip frame.
pub const MAX_RUMOURS: usize = 64;
/// Maximum heartbeat interval.
pub const MAX_INTERVAL_MS: u16 = 10_000;
/// The `step` of a node that has not reported one yet.
pub const NO_STEP: i64 = -1;

/// The first bytes of an [`Opening`].
pub const MAGIC: [u8; 4] = *b"TKSB";

/// Why decoding failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformed {
    Length,
    Magic,
    Version,
    Type,
    /// A field is out of range, e.g. a non-finite number or a negative duration.
    Field,
}

/// Reads fixed-size fields from the front of a slice.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(Malformed::Length)?;
        self.0 = rest;
        Ok(*head)
    }
}

/// Defines a struct whose encoding is its fields in declaration order, little-endian, without padding.
macro_rules! on_the_wire {
    ($(#[$about:meta])* pub struct $name:ident { $($(#[$of_field:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$about])*
        pub struct $name { $($(#[$of_field])* pub $field: $type,)* }

        impl $name {
            pub const BYTES: usize = 0 $(+ size_of::<$type>())*;

            fn write(&self, out: &mut Vec<u8>) {
                $(out.extend_from_slice(&self.$field.to_le_bytes());)*
            }

            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                Ok(Self { $($field: <$type>::from_le_bytes(from.take()?),)* })
            }
        }
    };
}

on_the_wire! {
    /// The initiator's plaintext header. The handshake authenticates every bit of it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Opening {
        pub job: u64,
        pub epoch: u64,
        pub from: u16,
        pub to: u16,
        pub boot: u64,
    }
}

on_the_wire! {
    /// A node's status report, sent 20 times per second during training.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub struct Heartbeat {
        /// Heartbeat periods since the node started.
        pub beat: u64,
        /// Send time, in ns on the sender's clock.
        pub sent: i64,
        /// `sent` of the last heartbeat received on this connection, and its arrival time; -1 before the first.
        pub echo_sent: i64,
        pub echo_received: i64,
        /// The last completed step ([`NO_STEP`] before the first) and its completion time.
        pub step: i64,
        pub step_at: i64,
        /// Duration of that step in ns.
        pub step_ns: u64,
        /// Maximum time until the next heartbeat, in ms.
        pub next_ms: u16,
        /// Fill fraction of the gradient buffer, in [0, 1].
        pub fill: f32,
        pub fires: u32,
        pub holds: u32,
    }
}

on_the_wire! {
    /// A gossip entry: the sender's latest information about a third node.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Rumour {
        pub node: u16,
        pub boot: u64,
        pub beat: u64,
        pub step: i64,
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    Heartbeat(Heartbeat),
    Gossip(Vec<Rumour>),
    Bye,
    /// Asks the receiver to probe this node (an indirect probe).
    Probe(u16),
}

/// Frame type codes.
pub mod kind {
    pub const HEARTBEAT: u8 = 1;
    pub const GOSSIP: u8 = 2;
    pub const BYE: u8 = 3;
    pub const PROBE: u8 = 4;
    /// Every type code with its name.
    pub const ALL: [(u8, &str); 4] = [
        (HEARTBEAT, "heartbeat"),
        (GOSSIP, "gossip"),
        (BYE, "bye"),
        (PROBE, "probe"),
    ];
}

#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    pub sequence: u64,
    pub body: Body,
}

impl Opening {
    pub fn encode(&self) -> [u8; OPENING] {
        let mut out = [&MAGIC[..], &[VERSION, 0]].concat();
        self.write(&mut out);
        let mut array = [0; OPENING];
        array.copy_from_slice(&out);
        array
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        if bytes.len() != OPENING {
            return Err(Malformed::Length);
        }
        let mut r = Reader(bytes);
        if r.take::<4>()? != MAGIC {
            return Err(Malformed::Magic);
        }
        let [version, zero] = r.take()?;
        if version != VERSION {
            return Err(Malformed::Version);
        }
        if zero != 0 {
            return Err(Malformed::Field);
        }
        Self::read(&mut r)
    }
}

impl Heartbeat {
    /// Creates the heartbeat of a node with nothing to echo and no completed step.
    pub fn new(beat: u64, sent: i64, next_ms: u16) -> Self {
        Self {
            beat,
            sent,
            echo_sent: -1,
            echo_received: -1,
            step: NO_STEP,
            step_at: -1,
            step_ns: 0,
            next_ms,
            fill: 0.0,
            fires: 0,
            holds: 0,
        }
    }
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(96);
        let number = match self.body {
            Body::Heartbeat(_) => kind::HEARTBEAT,
            Body::Gossip(_) => kind::GOSSIP,
            Body::Bye => kind::BYE,
            Body::Probe(_) => kind::PROBE,
        };
        out.extend_from_slice(&[VERSION, number]);
        out.extend_from_slice(&self.sequence.to_le_bytes());
        match &self.body {
            Body::Heartbeat(heartbeat) => heartbeat.write(&mut out),
            Body::Gossip(rumours) => {
                let count = rumours.len().min(MAX_RUMOURS);
                out.push(count as u8);
                for rumour in rumours.iter().take(count) {
                    rumour.write(&mut out);
                }
            }
            Body::Bye => {}
            Body::Probe(node) => out.extend_from_slice(&node.to_le_bytes()),
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader(bytes);
        let [version, number] = r.take()?;
        if version != VERSION {
            return Err(Malformed::Version);
        }
        let sequence = u64::from_le_bytes(r.take()?);
        let body = match number {
            kind::HEARTBEAT => Body::Heartbeat(heartbeat(&mut r)?),
            kind::GOSSIP => {
                let [count] = r.take()?;
                let count = usize::from(count);
                if count > MAX_RUMOURS || r.0.len() != count * Rumour::BYTES {
                    return Err(Malformed::Length);
                }
                let mut rumours = Vec::with_capacity(count);
                for _ in 0..count {
                    rumours.push(Rumour::read(&mut r)?);
                }
                if rumours.iter().any(|rumour| rumour.step < NO_STEP) {
                    return Err(Malformed::Field);
                }
                Body::Gossip(rumours)
            }
            kind::BYE => Body::Bye,
            kind::PROBE => Body::Probe(u16::from_le_bytes(r.take()?)),
            _ => return Err(Malformed::Type),
        };
        if r.0.is_empty() {
            Ok(Self { sequence, body })
        } else {
            Err(Malformed::Length)
        }
    }
}

/// Upper limit of timestamps and steps, so that differences cannot overflow (2^62 ns is 146 years).
pub const LATEST: i64 = (1 << 62) - 1;

fn heartbeat(r: &mut Reader) -> Result<Heartbeat, Malformed> {
    let h = Heartbeat::read(r)?;
    let plausible = |time: i64| (-1..=LATEST).contains(&time);
    let times = [h.sent, h.echo_sent, h.echo_received, h.step, h.step_at];
    let awaited = (1..=MAX_INTERVAL_MS).contains(&h.next_ms);
    let ordered = h.step_at <= h.sent && h.echo_received <= h.sent && h.sent >= 0;
    if times.into_iter().all(plausible) && ordered && awaited && (0.0..=1.0).contains(&h.fill) {
        Ok(h)
    } else {
        Err(Malformed::Field)
    }
}

/// Returns the first complete record in `buffer` and its size including the length prefix, or `Ok(None)` if more bytes
/// are needed. A length outside `1..=limit` is rejected before the payload is read.
pub fn record(buffer: &[u8], limit: usize) -> Result<Option<(&[u8], usize)>, Malformed> {
    let Some((head, rest)) = buffer.split_first_chunk::<2>() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_le_bytes(*head));
    if length == 0 || length > limit {
        return Err(Malformed::Length);
    }
    Ok(rest.get(..length).map(|body| (body, length + 2)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_heartbeat() -> impl Strategy<Value = Heartbeat> {
        let time = -1i64..1 << 62;
        (
            (
                0i64..1 << 62,
                time.clone(),
                time.clone(),
                time.clone(),
                time,
            ),
            (
                any::<u64>(),
                any::<u64>(),
                0f32..=1.0,
                1..=MAX_INTERVAL_MS,
                any::<u32>(),
                any::<u32>(),
            ),
        )
            .prop_map(
                |(
                    (sent, echo_sent, received, step, at),
                    (beat, step_ns, fill, next_ms, fires, holds),
                )| {
                    Heartbeat {
                        beat,
                        sent,
                        echo_sent,
                        echo_received: received.min(sent),
                        step,
                        step_at: at.min(sent),
                        step_ns,
                        next_ms,
                        fill,
                        fires,
                        holds,
                    }
                },
            )
    }

    fn any_body() -> impl Strategy<Value = Body> {
        let rumour = (any::<u16>(), any::<u64>(), any::<u64>(), -1i64..i64::MAX).prop_map(
            |(node, boot, beat, step)| Rumour {
                node,
                boot,
                beat,
                step,
            },
        );
        prop_oneof![
            any_heartbeat().prop_map(Body::Heartbeat),
            prop::collection::vec(rumour, 0..=MAX_RUMOURS).prop_map(Body::Gossip),
            Just(Body::Bye),
            any::<u16>().prop_map(Body::Probe),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn frame_round_trips_and_rejects_other_lengths(sequence: u64, body in any_body(), cut in 0usize..4096) {
            let frame = Frame { sequence, body };
            let mut bytes = frame.encode();
            prop_assert!(bytes.len() + 16 <= MAX_RECORD);
            prop_assert_eq!(Frame::decode(&bytes), Ok(frame));
            prop_assert!(Frame::decode(&bytes[..cut % bytes.len()]).is_err());
            bytes.push(0);
            prop_assert_eq!(Frame::decode(&bytes), Err(Malformed::Length));
        }

        #[test]
        fn decoded_frames_encode_to_the_same_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200), kind in 0..=kind::ALL.len() as u8) {
            let mut bytes = bytes;
            if bytes.len() > 1 {
                (bytes[0], bytes[1]) = (VERSION, kind);
            }
            if let Ok(frame) = Frame::decode(&bytes) {
                prop_assert_eq!(frame.encode(), bytes);
            }
        }

        #[test]
        fn opening_round_trips(job: u64, epoch: u64, from: u16, to: u16, boot: u64, at in 0usize..6) {
            let opening = Opening { job, epoch, from, to, boot };
            let mut bytes = opening.encode();
            prop_assert_eq!(Opening::decode(&bytes), Ok(opening));
            bytes[at] ^= 1;
            prop_assert!(Opening::decode(&bytes).is_err());
        }
    }

    #[test]
    fn rejects_a_heartbeat_with_one_invalid_field() {
        let good = Heartbeat::new(1, 1000, 50);
        let decode = |heartbeat| {
            let body = Body::Heartbeat(heartbeat);
            Frame::decode(&Frame { sequence: 1, body }.encode())
        };
        assert!(decode(good).is_ok());
        let (sent, next_ms, fill) = (1 << 62, 0, 1.5);
        for wrong in [
            Heartbeat { sent, ..good },
            Heartbeat {
                sent: -1,
                step_at: -1,
                echo_received: -1,
                ..good
            },
            Heartbeat {
                echo_received: 1001,
                ..good
            },
            Heartbeat {
                step_at: 1001,
                ..good
            },
            Heartbeat { next_ms, ..good },
            Heartbeat { fill, ..good },
        ] {
            assert_eq!(decode(wrong), Err(Malformed::Field), "{wrong:?}");
        }
    }

    #[test]
    fn gossip_count_must_match_the_frame_and_the_limit() {
        let one = [0u8; Rumour::BYTES];
        for (said, there, result) in [
            (2, 2, None),
            (2, 3, Some(Malformed::Length)),
            (3, 2, Some(Malformed::Length)),
            (MAX_RUMOURS + 1, MAX_RUMOURS + 1, Some(Malformed::Length)),
        ] {
            let mut bytes = vec![VERSION, kind::GOSSIP];
            bytes.extend([0; 8]);
            bytes.push(said as u8);
            bytes.extend(one.repeat(there));
            assert_eq!(Frame::decode(&bytes).err(), result, "{said} {there}");
        }
    }

    #[test]
    fn gossip_allows_a_node_without_a_step() {
        let rumour = |step| Rumour {
            node: 1,
            boot: 2,
            beat: 3,
            step,
        };
        let decode = |step| {
            let body = Body::Gossip(vec![rumour(step)]);
            Frame::decode(&Frame { sequence: 1, body }.encode()).err()
        };
        let found = [0, NO_STEP, NO_STEP - 1].map(decode);
        assert_eq!(found, [None, None, Some(Malformed::Field)]);
    }

    #[test]
    fn rejects_a_bad_length_before_the_payload_arrives() {
        assert_eq!(record(&[1], 8), Ok(None));
        assert_eq!(record(&[3, 0, 1, 2], 8), Ok(None));
        assert_eq!(record(&[1, 0, 7, 9], 8), Ok(Some((&[7u8][..], 3))));
        assert_eq!(record(&[2, 0, 1, 2], 2), Ok(Some((&[1u8, 2][..], 4))));
        assert_eq!(record(&[9, 0], 8), Err(Malformed::Length));
        assert_eq!(record(&[0, 0], 8), Err(Malformed::Length));
    }
}

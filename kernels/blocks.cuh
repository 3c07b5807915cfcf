// Reads blocks of GGUF. A BlockFormat describes them as in ops/gguf_blocks.py, so one reader serves every format:
//
//   value = (code - zero) step + offset,   or   value = table[code] step
#pragma once

#include "common.cuh"

namespace tsugi {

constexpr int DECODE_GROUPS = 16;
constexpr int DECODE_TABLE = 16;

// Some bits of every code. Each `run` bytes hold that many codes in their lowest field, then in the next.
struct CodeBits {
  int start, run, width;  // a width of 0 stands for no bits
};

// Some bits of one byte of a block.
struct BitField {
  uint32_t packed;  // the byte, the shift and the width, from the lowest 8 bits on

  TSUGI_DEVICE int width() const { return packed >> 16; }
  TSUGI_DEVICE int read(const uint8_t* block) const {
    return block[packed & 0xff] >> (packed >> 8 & 0xff) & ((1 << width()) - 1);
  }
};

// A float of the block. If `groups` is not 0, each group of values multiplies it by a small integer of two fields.
struct BlockFactor {
  int start;
  int bytes;  // 4 for float32, 2 for float16, 1 for 2^(byte - 128), and 0 for no factor
  int zero, sign, groups;
  BitField fields[DECODE_GROUPS][2];
};

struct BlockFormat {
  int bytes, size;  // of a block, and its number of values
  int alignment;    // of every 8 bytes of codes: 8, 2 or 1
  int zero, has_table;
  CodeBits codes[2];
  BlockFactor step, offset;
  float table[DECODE_TABLE];
};

constexpr uint64_t EACH_BYTE = 0x0101010101010101ull;

// Reads some bits of the 8 codes from `position` on.
struct CodeReader {
  int byte = 0, shift = 0, width, run;

  TSUGI_DEVICE CodeReader(const CodeBits& bits, int position) : width(bits.width), run(bits.run) {
    if (width == 0) return;
    const int per_run = run * 8 / width, within = position % per_run;
    byte = bits.start + position / per_run * run + within % run;
    shift = within / run * width;
  }

  // Returns one byte for each code.
  TSUGI_DEVICE uint64_t read(const uint8_t* block, int alignment) const {
    if (width == 0) return 0;
    const uint8_t* at = block + byte;
    if (run == 1) {  // the 8 bits of one byte
      const uint64_t own_bit = (*at * EACH_BYTE) & 0x8040201008040201ull;
      return (own_bit + 0x7f * EACH_BYTE) >> 7 & EACH_BYTE;
    }

    uint64_t bytes = 0;
    if (alignment == 8) {
      bytes = *reinterpret_cast<const uint64_t*>(at);
    } else if (alignment == 2) {
#pragma unroll
      for (int i = 0; i < 4; ++i) bytes |= static_cast<uint64_t>(reinterpret_cast<const uint16_t*>(at)[i]) << 16 * i;
    } else {
#pragma unroll
      for (int i = 0; i < 8; ++i) bytes |= static_cast<uint64_t>(at[i]) << 8 * i;
    }
    return bytes >> shift & ((1u << width) - 1) * EACH_BYTE;
  }
};

// Reads the step or the offset of the values from `position` on.
struct FactorReader {
  int start, bytes, zero, groups;
  float sign;
  BitField low, high;

  TSUGI_DEVICE FactorReader(const BlockFactor& factor, int position, int size)
      : start(factor.start), bytes(factor.bytes), zero(factor.zero), groups(factor.groups), sign(factor.sign) {
    const int group = position * groups / size;
    low = factor.fields[group][0];
    high = factor.fields[group][1];
  }

  TSUGI_DEVICE float scale(const uint8_t* at) const {
    if (bytes == 2) return f16_to_f32(static_cast<uint16_t>(at[0] | at[1] << 8));
    if (bytes == 4) return bits_float(at[0] | at[1] << 8 | at[2] << 16 | static_cast<uint32_t>(at[3]) << 24);
    const uint32_t exponent = at[0];  // the first two powers are subnormal
    return bits_float(exponent < 2 ? (exponent + 1) << 21 : (exponent - 1) << 23);
  }

  TSUGI_DEVICE float read(const uint8_t* block) const {
    if (bytes == 0) return -0.0f;  // adding it changes no value
    const float value = sign * scale(block + start);
    if (groups == 0) return value;
    const int integer = low.read(block) | high.read(block) << low.width();
    return value * static_cast<float>((integer ^ (zero & 128)) - zero);
  }
};

// Copies a table to shared memory. Lanes read different entries, which the memory of the parameters would serve one
// after another.
TSUGI_DEVICE const float* shared_table(const float* entries) {
  SHARED_ARRAY(float, table, DECODE_TABLE);
  if (threadIdx.x < DECODE_TABLE) table[threadIdx.x] = entries[threadIdx.x];
  __syncthreads();
  return table;
}

// Reads the 8 values from `position` on, in any block. It finds their bytes and bits once. All threads construct one.
struct BlockReader {
  const BlockFormat& format;
  const float* table;
  CodeReader low, high;
  FactorReader steps, offsets;

  TSUGI_DEVICE BlockReader(const BlockFormat& format, int position)
      : format(format),
        table(shared_table(format.table)),
        low(format.codes[0], position),
        high(format.codes[1], position),
        steps(format.step, position, format.size),
        offsets(format.offset, position, format.size) {}

  TSUGI_DEVICE void read(const uint8_t* block, float (&values)[8]) const {
    // Codes of 8 bits are signed. 2^23 + code is a float whose low byte is the code, which saves a conversion.
    const uint64_t sign_bits = (format.zero & 128) * EACH_BYTE;
    const float origin = 8388608.0f + static_cast<float>(format.zero);
    const int alignment = format.alignment;
    const uint64_t codes = (low.read(block, alignment) | high.read(block, alignment) << low.width) ^ sign_bits;
    const float step = steps.read(block), offset = offsets.read(block);

    // Each product with an offset is exact, so a fused multiply-add rounds as the CPU does.
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const uint32_t code = static_cast<uint32_t>(codes >> 8 * i) & 0xff;
      const float level = format.has_table ? table[code % DECODE_TABLE] : bits_float(0x4b000000u | code) - origin;
      values[i] = level * step + offset;
    }
  }
};

}  // namespace tsugi

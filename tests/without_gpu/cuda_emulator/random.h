// Generators of a device. As in CUDA the state is a seed and an offset, and the numbers differ from the CPU's.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <c10/util/hash.h>

#include "streams.h"

namespace emulator {

struct DeviceGenerator : GeneratorImpl {
  struct {
    uint64_t seed = default_rng_seed_val, offset = 0;
  } state;

  explicit DeviceGenerator(DeviceIndex device) : GeneratorImpl({kCUDA, device}, DispatchKeySet(DispatchKey::CUDA)) {}
  static DeviceType device_type() { return kCUDA; }

  // For the CPU's generator, which the next kernel draws from.
  uint64_t next_seed() { return twang_mix64(twang_mix64(state.seed) + (state.offset += 4)); }

  uint64_t current_seed() const override { return state.seed; }
  void set_current_seed(uint64_t seed) override { state = {seed, 0}; }
  uint64_t get_offset() const override { return state.offset; }
  void set_offset(uint64_t offset) override {
    TORCH_CHECK(offset % 4 == 0, "offset must be a multiple of 4");
    state.offset = offset;
  }
  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(true));
    return state.seed;
  }
  intrusive_ptr<TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({sizeof state}, kByte);
    memcpy(bytes.data_ptr(), &state, sizeof state);
    return bytes.getIntrusivePtr();
  }
  void set_state(const TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof state, "RNG state is wrong size");
    memcpy(&state, bytes.data(), sizeof state);
  }
  GeneratorImpl* clone_impl() const override {
    auto* copy = new DeviceGenerator(device().index());
    copy->state = state;
    return copy;
  }
};

// They are torch.cuda.default_generators.
auto* default_generators = new at::Generator[MAX_DEVICES];

}  // namespace emulator

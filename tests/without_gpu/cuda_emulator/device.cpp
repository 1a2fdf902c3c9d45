// Registers the device `cuda` with a CPU build of torch, and exports the functions that library.py calls.
#include <ATen/Context.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <pthread.h>
#include <torch/library.h>

#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include "kernels.h"

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  explicit CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool hasCUDA() const override { return deviceCount() > 0; }
  bool isAvailable() const override { return hasCUDA(); }
  bool hasPrimaryContext(DeviceIndex device) const override { return emulator::shared.contexts >> device & 1; }
  DeviceIndex deviceCount() const override { return emulator::device_count(); }
  DeviceIndex getCurrentDevice() const override { return emulator::current_device; }
  bool isPinnedPtr(const void* data) const override { return emulator::is_pinned(data); }
  Allocator* getPinnedMemoryAllocator() const override { return &emulator::pinned_memory; }
  Allocator* getCUDADeviceAllocator() const override { return &emulator::device_memory; }
  Generator getNewGenerator(DeviceIndex device) const override {
    return make_generator<emulator::DeviceGenerator>(device);
  }
  const Generator& getDefaultGenerator(DeviceIndex device) const override {
    return emulator::default_generators[device < 0 ? getCurrentDevice() : device];
  }
};
REGISTER_CUDA_HOOKS(CUDAHooks)
}  // namespace at

namespace c10d {
// DistributedDataParallel needs a timer for its device.
struct NoTimer : Timer {
  explicit NoTimer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return {}; }
};
C10_REGISTER_TYPED_CLASS(TimerRegistry, c10::kCUDA, NoTimer)
}  // namespace c10d

namespace emulator {

// Their kernels for all devices choose a library, such as cuDNN, by the device.
Names CHOOSE_A_LIBRARY = {"aten::convolution", "aten::convolution_backward"};

bool touches_no_data(const FunctionSchema& schema) {
  const auto& results = schema.returns();
  bool is_view = !results.empty() && results[0].alias_info() && !is_written(results[0]);
  return is_view || schema.name() == "aten::set_" || schema.name() == "aten::is_set_to";
}

TORCH_LIBRARY_IMPL(_, CUDA, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<run_kernel>());
  SetAllocator(kCUDA, &device_memory);
  impl::DeviceGuardImplRegistrar(kCUDA, new Guard);
  pthread_atfork([] { mutex.lock(); }, [] { mutex.unlock(); }, [] { new (&mutex) std::recursive_mutex; });
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  library.impl("copy_", copy);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize_tensor);
  library.impl("set_", set_empty_storage);
  library.impl("set_.source_Storage_storage_offset", set_storage);
  library.impl("record_stream", [](Tensor&, Stream) {});
  // A decomposition would come before the fallback, and round differently.
  for (const auto& name : Dispatcher::singleton().getAllOpNames()) {
    auto op = Dispatcher::singleton().findSchema(name);
    if (!op || !name.name.starts_with("aten::") || op->hasKernelForDispatchKey(DispatchKey::CUDA)) continue;
    if (!op->hasKernelForDispatchKey(DispatchKey::CPU) && !CHOOSE_A_LIBRARY.contains(name.name)) continue;
    auto kernel = touches_no_data(op->schema()) ? torch::CppFunction::makeFromBoxedFunction<call_cpu_kernel>()
                                                : torch::CppFunction::makeFromBoxedFunction<run_kernel>();
    library.impl(toString(name).c_str(), std::move(kernel));
  }
}

// ctypes cannot pass an exception on.
const char* error_of(const std::function<void()>& call) {
  thread_local std::string message;
  try {
    call();
    return nullptr;
  } catch (const Error& error) {
    return (message = error.what_without_backtrace()).c_str();
  }
}

extern "C" {
Shared* emulator_shared() { return &shared; }
int emulator_device_count() { return device_count(); }
int emulator_get_device() { return current_device; }
void emulator_set_device(int device) { current_device = device; }
void emulator_create_context(int device) { create_context(device); }
void emulator_pin(const char* data, size_t size) {
  at::globalContext().lazyInitDevice(kCUDA);  // until then torch takes nothing for pinned
  pin(data, size);
}
void emulator_unpin(const char* data) { unpin(data); }
void* emulator_host_address(const void* address) { return host_address(address); }
void emulator_set_default_generator(GeneratorImpl* generator) {
  auto owner = intrusive_ptr<GeneratorImpl>::reclaim_copy(generator);
  default_generators[generator->device().index()] = at::Generator(owner);
}
const char* emulator_resize(StorageImpl* storage, size_t size) {
  return error_of([&] { resize(*storage, size); });
}
const char* emulator_access(const StorageImpl* storage, size_t begin, size_t end, bool writes, const char* name) {
  return error_of([&] { access(*storage, {begin, end, writes}, name); });
}
}

}  // namespace emulator

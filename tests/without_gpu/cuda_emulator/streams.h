// Devices, streams and events. Kernels run at once, so a stream only keeps a vector clock: the work that a real GPU
// would have finished before the next kernel of this stream.
#pragma once

#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <chrono>
#include <map>
#include <mutex>

namespace emulator {
using namespace c10;

constexpr int MAX_DEVICES = 16;
constexpr int DEFAULT_DEVICES = 8;

// library.py has the same fields.
struct Shared {
  std::atomic<int64_t> host_waits, bytes_to_host, bytes_to_device, kernels;
  std::atomic<int64_t> contexts;  // a bit for each device
  int64_t num_devices = -1;       // fixed when CUDA is initialised
  int64_t total_memory;
  void (*on_wait)(const char* cause);
  void (*finish_communication)();
} shared;

// Guards clocks and allocations. Python is never called with it.
std::recursive_mutex mutex;
using Lock = std::lock_guard<std::recursive_mutex>;

thread_local DeviceIndex current_device = 0;
thread_local StreamId current_streams[MAX_DEVICES];

int device_count() {
  if (shared.num_devices >= 0) return shared.num_devices;
  const char* variable = getenv("CUDA_VISIBLE_DEVICES");
  if (!variable) return DEFAULT_DEVICES;
  std::string_view visible = variable;
  if (!isdigit(*variable) && !visible.starts_with("GPU-")) return 0;
  return std::min<int>(MAX_DEVICES, 1 + std::count(visible.begin(), visible.end(), ','));
}

void create_context(DeviceIndex device) { shared.contexts |= 1 << device; }

using StreamKey = std::pair<DeviceIndex, StreamId>;
using Clock = std::map<StreamKey, int64_t>;  // the number of kernels of each stream

// Never destroyed: tensors are freed until the process ends.
auto& stream_clocks = *new std::map<StreamKey, Clock>;
auto& host_clock = *new Clock;  // the work that the host has seen finished

StreamKey key_of(const Stream& stream) { return {stream.device_index(), stream.id()}; }
StreamKey current_stream(DeviceIndex device) { return {device, current_streams[device]}; }

int64_t tick_of(const Clock& clock, StreamKey stream) {
  auto found = clock.find(stream);
  return found == clock.end() ? 0 : found->second;
}

void merge(Clock& clock, const Clock& other) {
  for (auto [stream, tick] : other)
    if (tick > tick_of(host_clock, stream)) clock[stream] = std::max(clock[stream], tick);
}

void finish_transfers();  // memory.h

void host_sees(const Clock& finished) {
  Lock lock(mutex);
  merge(host_clock, finished);
  finish_transfers();
}

void count_wait(const char* cause) {
  shared.host_waits++;
  if (auto on_wait = shared.on_wait) on_wait(cause);
}

void wait_for_stream(StreamKey stream, const char* cause) {
  count_wait(cause);
  Lock lock(mutex);
  host_sees(stream_clocks[stream]);
}

struct RecordedEvent {
  Clock clock;
  std::chrono::steady_clock::time_point time;
};

struct Guard : impl::DeviceGuardImplInterface {
  static DeviceIndex index_of(Device device) { return device.has_index() ? device.index() : current_device; }
  static Stream stream_on(Device device, StreamId id) { return Stream(Stream::UNSAFE, {kCUDA, index_of(device)}, id); }
  static RecordedEvent& recorded(void* event) { return *static_cast<RecordedEvent*>(event); }

  DeviceType type() const override { return kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return device_count(); }
  Device getDevice() const override { return {kCUDA, current_device}; }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_of(device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < device_count(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  Device exchangeDevice(Device device) const override {
    auto previous = getDevice();
    setDevice(device);
    return previous;
  }
  void synchronizeDevice(DeviceIndex device) const override {
    create_context(device);
    count_wait("synchronize");
    if (shared.finish_communication) shared.finish_communication();
    Lock lock(mutex);
    for (auto& [stream, clock] : stream_clocks)
      if (stream.first == device) host_sees(clock);
  }

  Stream getStream(Device device) const override { return stream_on(device, current_streams[index_of(device)]); }
  Stream getDefaultStream(Device device) const override { return stream_on(device, 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int) const override {
    static std::atomic<StreamId> last;
    create_context(index_of(device));
    return stream_on(device, ++last);
  }
  Stream exchangeStream(Stream stream) const override {
    return stream_on(stream.device(), std::exchange(current_streams[stream.device_index()], stream.id()));
  }
  bool queryStream(const Stream& stream) const override {
    Lock lock(mutex);
    host_sees(stream_clocks[key_of(stream)]);
    return true;
  }
  void synchronizeStream(const Stream& stream) const override {
    create_context(stream.device_index());
    wait_for_stream(key_of(stream), "Stream.synchronize");
  }

  void record(void** event, const Stream& stream, DeviceIndex device, EventFlag) const override {
    TORCH_CHECK(device == -1 || device == stream.device_index(), "Event device does not match recording stream's");
    create_context(stream.device_index());
    Lock lock(mutex);
    if (!*event) *event = new RecordedEvent;
    recorded(*event) = {{}, std::chrono::steady_clock::now()};
    merge(recorded(*event).clock, stream_clocks[key_of(stream)]);
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<RecordedEvent*>(event); }
  void block(void* event, const Stream& stream) const override {
    Lock lock(mutex);
    if (event) merge(stream_clocks[key_of(stream)], recorded(event).clock);
  }
  bool queryEvent(void* event) const override {
    if (event) host_sees(recorded(event).clock);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    if (event) count_wait("Event.synchronize");
    queryEvent(event);
  }
  double elapsedTime(void* start, void* end, DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(recorded(end).time - recorded(start).time).count();
  }
};

}  // namespace emulator

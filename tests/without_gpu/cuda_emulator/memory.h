// Device memory with a check for races between streams, and pinned memory with its asynchronous copies.
#pragma once

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StorageImpl.h>

#include <list>

#include "streams.h"

namespace emulator {

constexpr size_t ALIGNMENT = 512;             // of torch's caching allocator
constexpr uintptr_t DEVICE_BIT = 1ull << 56;  // in every device address, so the host crashes if it reads one
constexpr int UNDEFINED = 0xFF;               // NaN in each floating-point type

size_t aligned(size_t size) { return (size + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT; }
char* host_address(const void* address) { return (char*)((uintptr_t)address & ~DEVICE_BIT); }
char* undefined_bytes(size_t size) { return (char*)memset(aligned_alloc(ALIGNMENT, aligned(size)), UNDEFINED, size); }

struct Access {
  size_t begin, end;  // bytes of an allocation
  bool writes;
  auto operator<=>(const Access&) const = default;
};

struct Allocation {
  struct Kernel {
    int64_t tick;
    std::string name;
  };
  char* data;
  size_t size;
  DeviceIndex device;
  std::map<StreamKey, std::map<Access, Kernel>> accesses;  // the last kernel of each stream for each range

  // Raises if nothing orders this access after a conflicting one of another stream.
  void access(Access own, const std::string& name) {
    Lock lock(mutex);
    auto stream = current_stream(device);
    auto& clock = stream_clocks[stream];
    for (auto& [other_stream, others] : accesses) {
      if (other_stream == stream) continue;
      auto finished = tick_of(host_clock, other_stream), awaited = tick_of(clock, other_stream);
      std::erase_if(others, [&](auto& entry) { return entry.second.tick <= finished; });
      for (auto& [other, kernel] : others) {
        bool conflict = own.begin < other.end && other.begin < own.end && (own.writes || other.writes);
        TORCH_CHECK(!conflict || kernel.tick <= awaited, "race between streams: ", name, " on stream ", stream.second,
                    own.writes ? " writes" : " reads", " bytes ", own.begin, " to ", own.end, " of a storage, while ",
                    kernel.name, " on stream ", other_stream.second, " may still ", other.writes ? "write" : "read",
                    " bytes ", other.begin, " to ", other.end, ": wait() for it first");
      }
    }
    accesses[stream][own] = {++clock[stream], name};
  }
};

struct DeviceMemory : DeviceAllocator {
  static inline CachingAllocator::Stat used[MAX_DEVICES];

  DataPtr allocate(size_t size) override {
    Device device(kCUDA, current_device);
    if (!size) return {nullptr, device};
    create_context(current_device);
    Lock lock(mutex);
    TORCH_CHECK_WITH(OutOfMemoryError, aligned(size) <= getMemoryInfo(current_device).first,
                     "CUDA out of memory. Tried to allocate ", size, " bytes on GPU ", int(current_device));
    used[current_device].increase(aligned(size));
    auto* allocation = new Allocation{undefined_bytes(size), size, current_device};
    return {(void*)((uintptr_t)allocation->data | DEVICE_BIT), allocation, release, device};
  }
  static void release(void* context) {
    std::unique_ptr<Allocation> allocation(static_cast<Allocation*>(context));
    Lock lock(mutex);
    used[allocation->device].decrease(aligned(allocation->size));
    free(allocation->data);
  }
  void copy_data(void* to, const void* from, size_t size) const override {
    if (size) memcpy(host_address(to), host_address(from), size);
  }

  bool initialized() override { return true; }
  void emptyCache(MempoolId_t) override {}
  void recordStream(const DataPtr&, Stream) override {}
  void resetAccumulatedStats(DeviceIndex device) override { used[device].reset_accumulated(); }
  void resetPeakStats(DeviceIndex device) override { used[device].reset_peak(); }
  CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex device) override {
    CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0] = stats.reserved_bytes[0] = stats.active_bytes[0] = used[device];
    return stats;
  }
  std::pair<size_t, size_t> getMemoryInfo(DeviceIndex device) override {
    create_context(device);
    return {shared.total_memory - used[device].current, shared.total_memory};
  }
};
auto& device_memory = *new DeviceMemory;

void access(const StorageImpl& storage, Access range, const std::string& name) {
  TORCH_CHECK(range.end <= storage.nbytes(), "CUDA error: an illegal memory access: ", name, " uses bytes up to ",
              range.end, " of a storage of ", storage.nbytes());
  if (auto* allocation = storage.data_ptr().cast_context<Allocation>(DeviceMemory::release))
    allocation->access(range, name);
}

void resize(StorageImpl& storage, size_t size) {
  TORCH_CHECK(storage.resizable(), "Trying to resize storage that is not resizable");
  access(storage, {0, storage.nbytes(), true}, "resizing or freeing");
  DeviceGuard guard(storage.device());
  auto data = device_memory.allocate(size);
  device_memory.copy_data(data.get(), storage.data(), std::min(size, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(size);
}

// A non-blocking copy from or to pinned memory. Until the host has seen it finished, a target holds undefined bytes
// and a source must not change.
struct Transfer {
  char* pinned;
  std::string bytes;
  bool to_host;
  StreamKey stream;
  int64_t tick;

  bool overlaps(const char* data, size_t size) const { return pinned < data + size && data < pinned + bytes.size(); }
};
auto& transfers = *new std::list<Transfer>;
auto& pinned_sizes = *new std::map<const char*, size_t, std::greater<>>;  // by address

void start_transfer(char* pinned, size_t size, bool to_host) {
  Lock lock(mutex);
  auto stream = current_stream(current_device);
  transfers.push_back({pinned, {pinned, size}, to_host, stream, stream_clocks[stream][stream]});
  if (to_host) memset(pinned, UNDEFINED, size);
}

void finish_transfers_if(auto is_due) {
  Lock lock(mutex);
  bool changed = false;
  transfers.remove_if([&](const Transfer& transfer) {
    if (!is_due(transfer)) return false;
    if (transfer.to_host) memcpy(transfer.pinned, transfer.bytes.data(), transfer.bytes.size());
    else changed |= memcmp(transfer.pinned, transfer.bytes.data(), transfer.bytes.size()) != 0;
    return true;
  });
  TORCH_CHECK(!changed, "race with the host: it changed pinned memory that a non-blocking copy may still have read");
}

void finish_transfers() {
  finish_transfers_if([](const Transfer& transfer) { return transfer.tick <= tick_of(host_clock, transfer.stream); });
}

bool is_pinned(const void* data) {
  Lock lock(mutex);
  auto below = pinned_sizes.lower_bound((const char*)data);
  return below != pinned_sizes.end() && data < below->first + below->second;
}

void pin(const char* data, size_t size) {
  Lock lock(mutex);
  if (!shared.contexts) create_context(current_device);  // torch takes any device that has one
  pinned_sizes[data] = size;
}

void unpin(const char* data) {
  Lock lock(mutex);
  transfers.remove_if([&](const Transfer& transfer) { return transfer.overlaps(data, pinned_sizes[data]); });
  pinned_sizes.erase(data);
}

struct PinnedMemory : Allocator {
  DataPtr allocate(size_t size) override {
    if (!size) return {nullptr, kCPU};
    char* data = undefined_bytes(size);
    pin(data, size);
    return {data, data, release, kCPU};
  }
  static void release(void* data) {
    unpin((char*)data);
    free(data);
  }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
};
auto& pinned_memory = *new PinnedMemory;

}  // namespace emulator

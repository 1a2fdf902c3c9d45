// ProcessGroupNCCL as a c10d::Backend, so it has torch's own Python methods, and DistributedDataParallel can call it
// from C++. Each call goes on to process_group.py.
#include <c10/core/StreamGuard.h>
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

namespace {
using namespace c10d;
using at::Tensor;
using Tensors = std::vector<Tensor>;
using TensorLists = std::vector<Tensors>;
using Sizes = std::vector<int64_t>;
using Started = c10::intrusive_ptr<Work>;

// May be called and destroyed without the GIL.
struct PythonObject {
  py::handle object;

  explicit PythonObject(py::object owned) : object(owned.release()) {}
  PythonObject(const PythonObject&) = delete;
  ~PythonObject() {
    if (!Py_IsInitialized()) return;
    py::gil_scoped_acquire gil;
    object.dec_ref();
  }
  template <class Result = void>
  Result call(const char* method, const auto&... arguments) const {
    py::gil_scoped_acquire gil;
    return py::object(object.attr(method)(arguments...)).cast<Result>();
  }
};

struct WorkNCCL : Work {
  PythonObject work;

  explicit WorkNCCL(py::object work) : work(std::move(work)) {}
  bool isCompleted() override { return work.call<bool>("is_completed"); }
  Tensors result() override { return work.call<Tensors>("result"); }
  void synchronize() override { work.call("wait"); }
  void blockCurrentStream() override { synchronize(); }
  bool wait(std::chrono::milliseconds timeout) override {
    work.call("wait", timeout != kNoTimeout);
    return true;
  }
  // As torch's, it is complete at once, and has an event of the communicator's stream.
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    auto stream = work.call<c10::Stream>("stream_of_future");
    c10::StreamGuard guard(stream);
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{stream.device()});
    future->markCompleted(result());
    return future;
  }
};

struct ProcessGroupNCCL : Backend {
  PythonObject group;

  ProcessGroupNCCL(int rank, int size, py::object group) : Backend(rank, size), group(std::move(group)) {}

  Started start(const char* method, const auto&... arguments) {
    py::gil_scoped_acquire gil;
    py::object work = group.object.attr(method)(arguments...);
    return work.is_none() ? Started() : Started(c10::make_intrusive<WorkNCCL>(work));
  }

  const std::string getBackendName() const override { return "nccl"; }
  bool supportsCoalescing() const override { return true; }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return group.call<uint64_t>("num_started"); }
  void setTimeout(std::chrono::milliseconds timeout) override { group.call("set_timeout", timeout.count() / 1e3); }
  void eagerConnectSingleDevice(at::Device device) override { group.call("connect_eagerly", device); }
  ErrorType getError() override { return group.call<ErrorType>("get_error"); }
  void abort() override { group.call("abort"); }
  void shutdown() override { group.call("shutdown"); }
  void startCoalescing() override { group.call("start_coalescing"); }
  Started endCoalescing() override { return start("end_coalescing"); }

  Started send(Tensors& tensors, int peer, int) override { return start("message", "send", tensors, peer); }
  Started recv(Tensors& tensors, int peer, int) override { return start("message", "recv", tensors, peer); }
  Started barrier(const BarrierOptions& options) override { return start("barrier", getBoundDeviceId(), options); }

#define IN_PLACE(method, Options) \
  Started method(Tensors& tensors, const Options& options) override { return start(#method, tensors, options); }
  IN_PLACE(allreduce, AllreduceOptions)
  IN_PLACE(allreduce_coalesced, AllreduceCoalescedOptions)
  IN_PLACE(broadcast, BroadcastOptions)
  IN_PLACE(reduce, ReduceOptions)

#define OUT_OF_PLACE(method, Outputs, Inputs, Options)                                \
  Started method(Outputs& outputs, Inputs& inputs, const Options& options) override { \
    return start(#method, outputs, inputs, options);                                  \
  }
  OUT_OF_PLACE(_allgather_base, Tensor, Tensor, AllgatherOptions)
  OUT_OF_PLACE(allgather, TensorLists, Tensors, AllgatherOptions)
  OUT_OF_PLACE(allgather_into_tensor_coalesced, Tensors, Tensors, AllgatherOptions)
  OUT_OF_PLACE(_reduce_scatter_base, Tensor, Tensor, ReduceScatterOptions)
  OUT_OF_PLACE(reduce_scatter, Tensors, TensorLists, ReduceScatterOptions)
  OUT_OF_PLACE(reduce_scatter_tensor_coalesced, Tensors, Tensors, ReduceScatterOptions)
  OUT_OF_PLACE(gather, TensorLists, Tensors, GatherOptions)
  OUT_OF_PLACE(scatter, Tensors, TensorLists, ScatterOptions)
  OUT_OF_PLACE(alltoall, Tensors, Tensors, AllToAllOptions)

  Started alltoall_base(Tensor& output, Tensor& input, Sizes& output_rows, Sizes& input_rows,
                        const AllToAllOptions& options) override {
    return start("alltoall_base", output, input, output_rows, input_rows, options);
  }
};

auto create(py::object store, int rank, int size, py::object options) {
  auto group = py::module_::import("cuda_emulator.nccl.process_group").attr("ProcessGroup");
  return c10::make_intrusive<ProcessGroupNCCL>(rank, size, group(store, rank, size, options));
}
}  // namespace

PYBIND11_MODULE(backend, module) {
  py::class_<ProcessGroupNCCL, Backend, c10::intrusive_ptr<ProcessGroupNCCL>>(module, "ProcessGroupNCCL")
      .def(py::init(&create), py::arg("store"), py::arg("rank"), py::arg("size"), py::arg("options") = py::none())
      .def("get_error", &ProcessGroupNCCL::getError)
      .def_property_readonly("options", [](ProcessGroupNCCL& self) { return getattr(self.group.object, "options"); })
      .def_property("bound_device_id", &Backend::getBoundDeviceId, &Backend::setBoundDeviceId);
}

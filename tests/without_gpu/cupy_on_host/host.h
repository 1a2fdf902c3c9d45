// What CUDA gives a kernel, for a grid of one thread. The standard library is left out: it is slow to compile.
#include <stddef.h>
#include <initializer_list>

#define __device__
#define __host__
#define __global__
#define __shared__ alignas(16)
#define __forceinline__ inline
#define __syncthreads()
#define __popc __builtin_popcount
#define __popcll __builtin_popcountll
#define assert(condition)

struct Dimensions { unsigned x, y, z; };
static const Dimensions threadIdx{0, 0, 0}, blockIdx{0, 0, 0}, blockDim{1, 1, 1}, gridDim{1, 1, 1};

#define MATH(name) \
    inline float name(float x) { return __builtin_##name##f(x); } \
    inline double name(double x) { return __builtin_##name(x); }
MATH(exp) MATH(log) MATH(log1p) MATH(tanh) MATH(sqrt) MATH(floor) MATH(ceil) MATH(fabs) MATH(rint) MATH(round)
MATH(cos) MATH(sin)
inline float powf(float base, float exponent) { return __builtin_powf(base, exponent); }
inline double pow(double base, double exponent) { return __builtin_pow(base, exponent); }
inline float fabsf(float x) { return fabs(x); }
template <class T> T abs(T x) { return x < 0 ? -x : x; }
template <class T> bool isnan(T x) { return x != x; }
template <class T> bool isfinite(T x) { return x - x == 0; }
// As in CUDA, these prefer a number to NaN.
template <class A, class B> auto max(A a, B b) { return a != a ? b : b != b ? a : a > b ? a : b; }
template <class A, class B> auto min(A a, B b) { return a != a ? b : b != b ? a : a < b ? a : b; }
inline float __int_as_float(int bits) { float x; __builtin_memcpy(&x, &bits, 4); return x; }
inline double __longlong_as_double(long long bits) { double x; __builtin_memcpy(&x, &bits, 8); return x; }
template <class T> struct complex { T real() const; T imag() const; complex(T = 0, T = 0); };

#include <cupy/carray.cuh>
#include <cupy/math_constants.h>

// Each element of an argument counts once, also if it is both read and written, or read through a broadcast.
template <class Other> void count(const Other&, long*) {}
template <class T, int N, bool C, bool I> void count(const CArray<T, N, C, I>& array, long* moved) {
    long bytes = sizeof(T), innermost_stride = 0;
    if constexpr (N > 0) {
        for (int axis = 0; axis < N; axis++) {
            if (array.strides()[axis] && array.shape()[axis] > 1) {
                bytes *= array.shape()[axis];
                innermost_stride = abs(array.strides()[axis]);
            }
        }
    }
    moved[0] += bytes;
    if (innermost_stride >= 32) moved[1] += bytes;
}

template <int...> struct Places {};
template <class... Types, int... Place>
void call(void (*kernel)(Types...), void** parameters, long* moved, Places<Place...>) {
    (count(*(Types*)parameters[Place], moved), ...);
    kernel(*(Types*)parameters[Place]...);
}
template <class... Types> void call(void (*kernel)(Types...), void** parameters, long* moved) {
    call(kernel, parameters, moved, Places<__integer_pack(sizeof...(Types))...>{});
}

// One thread runs a kernel, so a plain addition is atomic.
template <class T> T atomicAdd(T* place, T value) { const T before = *place; *place += value; return before; }

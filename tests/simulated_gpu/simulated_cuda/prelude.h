/* What the C code of every kernel starts with. Floats of up to 32 bits are held as `float`. */

typedef long i64;
typedef int i32;
typedef short i16;
typedef signed char i8;
typedef unsigned char i1;
typedef unsigned long ui64;
typedef unsigned int ui32;
typedef unsigned short ui16;
typedef unsigned char ui8;
typedef unsigned char ui1;

#define INLINE static inline __attribute__((always_inline))
#define BITS(From, To, x) (((union { From from; To to; }){ .from = (x) }).to)
#define NAN __builtin_nanf("")

/* from_T gives the number that some bits of type T mean, and to_T rounds a number to such bits. */
INLINE float from_f32(ui32 x) { return BITS(ui32, float, x); }
INLINE ui32 to_f32(float x) { return BITS(float, ui32, x); }
INLINE double from_f64(ui64 x) { return BITS(ui64, double, x); }
INLINE ui64 to_f64(double x) { return BITS(double, ui64, x); }
INLINE float from_f16(ui16 x) { return BITS(ui16, _Float16, x); }
INLINE ui16 to_f16(float x) { return BITS(_Float16, ui16, (_Float16)x); }
INLINE float from_bf16(ui16 x) { return from_f32((ui32)x << 16); }

INLINE ui16 to_bf16(float x) {
  ui32 bits = to_f32(x);
  return x != x ? 0x7FFF : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
}

INLINE float from_f8E4M3FN(ui8 x) {
  if ((x & 127) == 127) return NAN;
  float magnitude = x & 120 ? from_f32(((x & 127) << 20) + (120 << 23)) : (x & 7) * 0x1p-9f;
  return from_f32(to_f32(magnitude) | (x & 128u) << 24);
}

/* A GPU saturates at the largest value. */
INLINE ui8 to_f8E4M3FN(float x) {
  if (x != x) return 127;
  float magnitude = __builtin_fabsf(x) > 448 ? 448 : __builtin_fabsf(x);
  ui32 bits = to_f32(magnitude);
  ui32 normal = ((bits + 0x7FFFF + (bits >> 20 & 1)) >> 20) - (120 << 3);
  return (to_f32(x) >> 24 & 128) | (magnitude < 0x1p-6f ? (ui32)__builtin_rintf(magnitude * 512) : normal);
}

void simulated_dot(float *c, const float *a, const float *b, int m, int n, int k);

/* Argument i is arguments[i], and a tensor ends before ends[i]. For an access out of bounds, this returns its site, and
   leaves its address and the number of its argument in `fault`. Otherwise it returns -1. */
static int program(const i64 *arguments, const i64 *ends, i64 *fault, const i32 *id, const i32 *grid);

int launch(const i64 *arguments, const i64 *ends, i64 *fault, const i32 *grid, int backwards) {
  i64 programs = (i64)grid[0] * grid[1] * grid[2];
  for (i64 i = 0; i < programs; i++) {
    i64 number = backwards ? programs - 1 - i : i;
    i32 id[3] = {number % grid[0], number / grid[0] % grid[1], number / grid[0] / grid[1]};
    int site = program(arguments, ends, fault, id, grid);
    if (site >= 0) return site;
  }
  return -1;
}

/* c [m, n] += a [m, k] @ b [k, n], where 8 divides m and n. As on tensor cores, no sum depends on its place in the tile. */

typedef float eight __attribute__((vector_size(32), aligned(4)));

void simulated_dot(float *restrict c, const float *restrict a, const float *restrict b, int m, int n, int k) {
  for (int j = 0; j < n; j += 8) {
    eight columns[k];
    for (int l = 0; l < k; l++) columns[l] = *(eight *)(b + l * n + j);
    for (int i = 0; i < m; i += 8) {
      eight sums[8];
      for (int r = 0; r < 8; r++) sums[r] = *(eight *)(c + (i + r) * n + j);
      for (int l = 0; l < k; l++)
        for (int r = 0; r < 8; r++) sums[r] += a[(i + r) * k + l] * columns[l];
      for (int r = 0; r < 8; r++) *(eight *)(c + (i + r) * n + j) = sums[r];
    }
  }
}

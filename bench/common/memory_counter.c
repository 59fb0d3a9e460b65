/* Counts a process's allocated bytes and their peak. It is preloaded in front of glibc's allocator.
 *
 * torch allocates tensors with posix_memalign, while Python, NumPy and safetensors don't. Such a block gets a tag in
 * its last word, by which `free` recognizes it.
 */
#include <errno.h>
#include <malloc.h>
#include <stdatomic.h>
#include <stdint.h>

void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t);
void *__libc_memalign(size_t, size_t), __libc_free(void *);

enum { TENSORS, ALL };
static atomic_long live[2], peak[2];

static void add(int kind, long bytes) {
    long now = atomic_fetch_add(&live[kind], bytes) + bytes, highest = peak[kind];
    while (now > highest && !atomic_compare_exchange_weak(&peak[kind], &highest, now)) {}
}

/* Returns the most bytes of a kind that were allocated at once since the last call. */
long take_peak(int kind) { return atomic_exchange(&peak[kind], live[kind]); }

static uintptr_t *last_word(void *block) { return (uintptr_t *)((char *)block + malloc_usable_size(block)) - 1; }
static uintptr_t tag(void *block) { return (uintptr_t)block ^ 0x9e3779b97f4a7c15; }

static void *count(void *block) {
    if (block) add(ALL, malloc_usable_size(block));
    return block;
}

static void uncount(void *block) {
    if (!block) return;
    long bytes = malloc_usable_size(block);
    add(ALL, -bytes);
    if (*last_word(block) == tag(block)) {
        *last_word(block) = 0;
        add(TENSORS, -bytes);
    }
}

void *malloc(size_t bytes) { return count(__libc_malloc(bytes)); }
void *calloc(size_t number, size_t bytes) { return count(__libc_calloc(number, bytes)); }
void *memalign(size_t alignment, size_t bytes) { return count(__libc_memalign(alignment, bytes)); }
void *aligned_alloc(size_t alignment, size_t bytes) { return memalign(alignment, bytes); }

void *realloc(void *block, size_t bytes) {
    uncount(block);
    return count(__libc_realloc(block, bytes));
}

void free(void *block) {
    uncount(block);
    __libc_free(block);
}

int posix_memalign(void **block, size_t alignment, size_t bytes) {
    if (!(*block = memalign(alignment, bytes + sizeof(uintptr_t)))) return ENOMEM;
    *last_word(*block) = tag(*block);
    add(TENSORS, malloc_usable_size(*block));
    return 0;
}

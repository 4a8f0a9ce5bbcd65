#include "small_objects.h"

#include "extents.h"
#include "slabs.h"

#define MAX_SMALL_OBJECT_BYTES 512
#define OBJECT_ALIGNMENT 16

static SizeClass object_classes[MAX_SMALL_OBJECT_BYTES / OBJECT_ALIGNMENT];
static PyMemAllocatorEx pymalloc;

/* An empty block is not small, which leaves that special case to pymalloc. */
static inline bool is_small_object(size_t bytes)
{
    return bytes - 1 < MAX_SMALL_OBJECT_BYTES;
}

static void *object_malloc(void *context, size_t bytes)
{
    if (!is_small_object(bytes))
        return pymalloc.malloc(pymalloc.ctx, bytes);
    return take_block(object_classes, (bytes - 1) / OBJECT_ALIGNMENT);
}

/* Python has checked the product for overflow. */
static void *object_calloc(void *context, size_t count, size_t bytes)
{
    if (!is_small_object(count * bytes))
        return pymalloc.calloc(pymalloc.ctx, count, bytes);
    void *block = object_malloc(context, count * bytes);
    return block == NULL ? NULL : memset(block, 0, count * bytes);
}

static void object_free(void *context, void *block)
{
    Slab *slab = slab_of(block);
    if (slab == NULL)
        pymalloc.free(pymalloc.ctx, block);
    else
        return_block(object_classes, slab, block);
}

static void *object_realloc(void *context, void *block, size_t bytes)
{
    if (block == NULL)
        return object_malloc(context, bytes);
    Slab *slab = slab_of(block);
    if (slab == NULL)
        return pymalloc.realloc(pymalloc.ctx, block, bytes);
    size_t old_bytes = slab->block_bytes;
    if (bytes <= old_bytes && 4 * bytes > 3 * old_bytes)
        return block;
    void *moved = object_malloc(context, bytes);
    if (moved != NULL) {
        memcpy(moved, block, Py_MIN(bytes, old_bytes));
        return_block(object_classes, slab, block);
    }
    return moved;
}

static void install_small_objects(void)
{
#ifndef Py_GIL_DISABLED
    for (size_t i = 0; i < Py_ARRAY_LENGTH(object_classes); i++)
        object_classes[i].block_bytes = (i + 1) * OBJECT_ALIGNMENT;
    PyMemAllocatorEx allocator = {NULL, object_malloc, object_calloc, object_realloc, object_free};
    PyMem_GetAllocator(PYMEM_DOMAIN_OBJ, &pymalloc); /* the same as that of ``PYMEM_DOMAIN_MEM`` */
    PyMem_SetAllocator(PYMEM_DOMAIN_OBJ, &allocator);
    PyMem_SetAllocator(PYMEM_DOMAIN_MEM, &allocator);
#endif
}

PyObject *install_allocator(PyObject *module, PyObject *unused)
{
    PyMemAllocatorEx allocator;
    PyMem_GetAllocator(PYMEM_DOMAIN_RAW, &allocator);
    if (HAS_EXTENTS && !extents_installed() && allocator.ctx == NULL) {
        install_extents();
        install_small_objects();
    }
    return PyBool_FromLong(extents_installed());
}

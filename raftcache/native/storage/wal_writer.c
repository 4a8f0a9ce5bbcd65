#include "wal_writer.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <unistd.h>

typedef struct {
    pthread_mutex_t lock; /* protects all fields below, except the block during a write */
    pthread_cond_t changed;
    bool writing, closing;
    int pipe[2]; /* receives one byte when a write has completed or failed */
    int file, error;
    const char *data;
    size_t size;
    off_t offset;
} WriterThread;

typedef struct {
    PyObject_HEAD
    WriterThread *thread;
    PyObject *block; /* block being written, or NULL */
} BlockWriter;

static int sync_file(int file)
{
#if defined(F_FULLFSYNC) /* on macOS, fsync does not flush the disk cache */
    return fcntl(file, F_FULLFSYNC);
#else
    return fdatasync(file);
#endif
}

/* Write and sync a block. Returns 0 on success, or an errno value. */
static int write_durably(int file, const char *data, size_t size, off_t offset)
{
    while (size > 0) {
        ssize_t written = pwrite(file, data, size, offset);
        if (written < 0 && errno == EINTR)
            continue;
        if (written < 0)
            return errno;
        data += written;
        size -= (size_t)written;
        offset += written;
    }
    while (sync_file(file) < 0)
        if (errno != EINTR)
            return errno;
    return 0;
}

static void writer_thread_free(WriterThread *thread)
{
    for (int end = 0; end < 2; end++)
        if (thread->pipe[end] >= 0)
            close(thread->pipe[end]);
    pthread_cond_destroy(&thread->changed);
    pthread_mutex_destroy(&thread->lock);
    free(thread);
}

static void *writer_thread_run(void *argument)
{
    WriterThread *thread = argument;
    pthread_mutex_lock(&thread->lock);
    for (;;) {
        while (!thread->writing && !thread->closing)
            pthread_cond_wait(&thread->changed, &thread->lock);
        if (!thread->writing)
            break;
        pthread_mutex_unlock(&thread->lock);
        int error = write_durably(thread->file, thread->data, thread->size, thread->offset);
        pthread_mutex_lock(&thread->lock);
        thread->error = error;
        thread->writing = false;
        while (write(thread->pipe[1], "", 1) < 0 && errno == EINTR)
            ;
    }
    pthread_mutex_unlock(&thread->lock);
    writer_thread_free(thread);
    return NULL;
}

static int writer_thread_start(WriterThread *thread)
{
    if (pipe(thread->pipe) < 0)
        return errno;
    for (int end = 0; end < 2; end++)
        fcntl(thread->pipe[end], F_SETFD, FD_CLOEXEC);
    sigset_t all, old_mask;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &old_mask); /* leave signal handling to Python's threads */
    pthread_t thread_id;
    int error = pthread_create(&thread_id, NULL, writer_thread_run, thread);
    pthread_sigmask(SIG_SETMASK, &old_mask, NULL);
    return error ? error : pthread_detach(thread_id);
}

static PyObject *writer_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    WriterThread *thread = calloc(1, sizeof(WriterThread));
    if (thread == NULL)
        return PyErr_NoMemory();
    thread->pipe[0] = thread->pipe[1] = -1;
    pthread_mutex_init(&thread->lock, NULL);
    pthread_cond_init(&thread->changed, NULL);
    BlockWriter *writer = (BlockWriter *)type->tp_alloc(type, 0);
    int error = writer == NULL ? 0 : writer_thread_start(thread);
    if (writer == NULL || error) {
        writer_thread_free(thread);
        Py_XDECREF(writer);
        errno = error;
        return writer == NULL ? NULL : PyErr_SetFromErrno(PyExc_OSError);
    }
    writer->thread = thread;
    return (PyObject *)writer;
}

static void writer_dealloc(BlockWriter *writer)
{
    WriterThread *thread = writer->thread;
    bool writing = false;
    if (thread != NULL) {
        pthread_mutex_lock(&thread->lock);
        writing = thread->writing;
        thread->closing = true;
        pthread_cond_signal(&thread->changed);
        pthread_mutex_unlock(&thread->lock);
    }
    if (!writing) /* otherwise leak the block, which the thread is still reading */
        Py_XDECREF(writer->block);
    Py_TYPE(writer)->tp_free((PyObject *)writer);
}

static PyObject *writer_fileno(BlockWriter *writer, PyObject *none)
{
    return PyLong_FromLong(writer->thread->pipe[0]);
}

/* ``write(file, block, offset)``: start writing a block. Only one write may be in progress. */
static PyObject *writer_write(BlockWriter *writer, PyObject *args)
{
    int file;
    PyObject *block;
    long long offset;
    if (!PyArg_ParseTuple(args, "iSL", &file, &block, &offset))
        return NULL;
    if (writer->block != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "a block is being written");
        return NULL;
    }
    writer->block = Py_NewRef(block);
    WriterThread *thread = writer->thread;
    pthread_mutex_lock(&thread->lock);
    thread->file = file;
    thread->offset = (off_t)offset;
    thread->data = PyBytes_AS_STRING(block);
    thread->size = (size_t)PyBytes_GET_SIZE(block);
    thread->writing = true;
    pthread_cond_signal(&thread->changed);
    pthread_mutex_unlock(&thread->lock);
    Py_RETURN_NONE;
}

/* Return 0 if the block is durable, or else an errno value. Call this when ``fileno`` is readable. */
static PyObject *writer_take(BlockWriter *writer, PyObject *none)
{
    char byte;
    WriterThread *thread = writer->thread;
    if (read(thread->pipe[0], &byte, 1) != 1)
        return PyErr_SetFromErrno(PyExc_OSError);
    pthread_mutex_lock(&thread->lock);
    int error = thread->error;
    pthread_mutex_unlock(&thread->lock);
    Py_CLEAR(writer->block);
    return PyLong_FromLong(error);
}

static PyMethodDef writer_methods[] = {
    {"fileno", (PyCFunction)writer_fileno, METH_NOARGS, NULL},
    {"write", (PyCFunction)writer_write, METH_VARARGS, NULL},
    {"take", (PyCFunction)writer_take, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject BlockWriterType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.BlockWriter",
    .tp_basicsize = sizeof(BlockWriter),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "Writes and syncs one block at a time in a dedicated thread.",
    .tp_new = writer_new,
    .tp_dealloc = (destructor)writer_dealloc,
    .tp_methods = writer_methods,
};

// Lets one library run on every glibc from 2.28 and every libstdc++ from GCC 8, whatever it was built on.
//
// A linker asks for the newest version of each function that the building machine has, and a system without that version
// refuses the whole library. The functions below moved between glibc's files, or are newer spellings of older ones. So each
// gets a hidden definition here, which jumps to the version that has been there all along. tests/project/test_packaging.py holds the
// result, and says which symbol is too new where another compiler wants another one.

#if defined(__linux__) && (defined(__x86_64__) || defined(__aarch64__))

#ifdef __x86_64__
#define OLDEST GLIBC_2.2.5
#define OLDEST_SETNAME GLIBC_2.12
#define JUMP(target) jmp *target@GOTPCREL(%rip)
#define SECOND_ARGUMENT(value) mov $(value), %esi
#else
#define OLDEST GLIBC_2.17
#define OLDEST_SETNAME GLIBC_2.17
#define JUMP(target) b target
#define SECOND_ARGUMENT(value) mov w1, value
#endif

// Defines `name`, which goes to `target` of that version.
.macro bind name, version, target=
    .ifb \target
    .symver old_\name, \name@\version
    .else
    .symver old_\name, \target@\version
    .endif
    define \name
    JUMP(old_\name)
    .size \name, . - \name
.endm

.macro define name
    .globl \name
    .hidden \name
    .type \name, @function
\name:
.endm

.text
.p2align 2
// Since 2.34 they are in libc.so.6, as new versions.
bind dlclose, OLDEST
bind dlerror, OLDEST
bind dlopen, OLDEST
bind dlsym, OLDEST
bind pthread_attr_getguardsize, OLDEST
bind pthread_attr_getstack, OLDEST
bind pthread_attr_setstacksize, OLDEST
bind pthread_create, OLDEST
bind pthread_detach, OLDEST
bind pthread_getattr_np, OLDEST
bind pthread_key_create, OLDEST
bind pthread_key_delete, OLDEST
bind pthread_setname_np, OLDEST_SETNAME
bind pthread_setspecific, OLDEST
// The versions of 2.29 leave errno alone, and compute the same.
bind exp, OLDEST
bind log, OLDEST
bind log2, OLDEST

// Before 2.33, stat64 and fstat64 were inline calls that pass the layout of struct stat64 first. gettid is new in 2.30.
#ifdef __x86_64__
define stat64
    mov %rsi, %rdx
    mov %rdi, %rsi
    mov $1, %edi
    JUMP(__xstat64)
define fstat64
    mov %rsi, %rdx
    mov %edi, %esi
    mov $1, %edi
    JUMP(__fxstat64)
define gettid
    mov $186, %eax
    syscall
    ret
#else
define stat64
    mov x2, x1
    mov x1, x0
    mov w0, 0
    JUMP(__xstat64)
define fstat64
    mov x2, x1
    mov w1, w0
    mov w0, 0
    JUMP(__fxstat64)
define gettid
    mov x8, 178
    svc 0
    ret
#endif

// C++20's spellings in libstdc++: std::stringbuf::str() const&, the default constructors of std::ostringstream (16 is
// std::ios::out) and std::stringstream (24: in and out), and what new[] throws for a length that cannot be.
bind _ZNKRSt7__cxx1115basic_stringbufIcSt11char_traitsIcESaIcEE3strEv, GLIBCXX_3.4.21, _ZNKSt7__cxx1115basic_stringbufIcSt11char_traitsIcESaIcEE3strEv
define _ZNSt7__cxx1119basic_ostringstreamIcSt11char_traitsIcESaIcEEC1Ev
    SECOND_ARGUMENT(16)
    JUMP(_ZNSt7__cxx1119basic_ostringstreamIcSt11char_traitsIcESaIcEEC1ESt13_Ios_Openmode)
define _ZNSt7__cxx1118basic_stringstreamIcSt11char_traitsIcESaIcEEC1Ev
    SECOND_ARGUMENT(24)
    JUMP(_ZNSt7__cxx1118basic_stringstreamIcSt11char_traitsIcESaIcEEC1ESt13_Ios_Openmode)
define _ZSt28__throw_bad_array_new_lengthv
    JUMP(__cxa_throw_bad_array_new_length)

// Whether a process has one thread only, since 2.32: 0 is always right, and costs libstdc++ an atomic instruction.
.section .rodata
.globl __libc_single_threaded
.hidden __libc_single_threaded
.type __libc_single_threaded, @object
.size __libc_single_threaded, 1
__libc_single_threaded:
    .byte 0

#endif

#ifdef __ELF__
.section .note.GNU-stack, "", @progbits
#endif

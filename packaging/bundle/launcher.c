/* The `main` of the binary `discovery`. It runs the agent in the bundled Python, which ignores the environment and leaves it unchanged.
 *
 * A shell script cannot do this: it would drop variables such as `app.mode`, and `pgrep consul` would not find the process.
 * conda-forge's Python is one executable without a shared library, so this is a library that the executable loads first.
 */
#include <Python.h>
#include <dlfcn.h>

static void check(PyStatus status) {
    if (PyStatus_Exception(status)) {
        Py_ExitStatusException(status);
    }
}

static int run_agent(int argc, char **argv, char **) {
    PyPreConfig preconfig;
    PyPreConfig_InitIsolatedConfig(&preconfig);
    /* Services and containers often have no locale. */
    preconfig.utf8_mode = 1;
    check(Py_PreInitialize(&preconfig));

    PyConfig config;
    PyConfig_InitIsolatedConfig(&config);
    config.install_signal_handlers = 1;
    config.write_bytecode = 0;
    /* Python finds its modules relative to this path. argv[0] may be any name. */
    char *executable = realpath("/proc/self/exe", nullptr);
    check(executable ? PyConfig_SetBytesString(&config, &config.executable, executable)
                     : PyStatus_Error("cannot read /proc/self/exe; mount /proc"));
    /* The agent starts its helper processes as `sys.executable -P -m MODULE`. */
    config.parse_argv = argc > 1 && strcmp(argv[1], "-P") == 0;
    if (!config.parse_argv) {
        check(PyConfig_SetString(&config, &config.run_command, L"from discovery.__main__ import main; raise SystemExit(main())"));
    }
    check(PyConfig_SetBytesArgv(&config, argc, argv));
    check(Py_InitializeFromConfig(&config));
    return Py_RunMain();
}

/* The executable passes its own `main` to this function of glibc. The Linux Standard Base specifies the parameters. */
int __libc_start_main(typeof(run_agent) *, int argc, char **argv, void (*init)(), void (*fini)(), void (*rtld_fini)(), void *stack) {
    typeof(__libc_start_main) *start = dlsym(RTLD_NEXT, "__libc_start_main");
    return start(run_agent, argc, argv, init, fini, rtld_fini, stack);
}

// Package program runs a user's program in place of this process, for countersign-agent exec and countersign dev. The
// program gets the standard files, the terminal and the signals, and decides the exit code.
package program

import (
	"log/slog"
	"os"
)

// Program is a command line whose executable has been found.
type Program struct {
	path string
	argv []string
}

// Find looks for argv[0] as a shell does. Its error is a *exit.Error with the shell's exit code.
func Find(argv []string) (*Program, error) {
	path, err := lookPath(argv[0])
	if err != nil {
		return nil, startError(err)
	}
	return &Program{path: path, argv: argv}, nil
}

// CatchSignals takes over this process's signals, until the caller passes the result to signal.Stop.
func CatchSignals() chan os.Signal {
	signals := make(chan os.Signal, lastSignal)
	catchSignals(signals, false)
	return signals
}

// Options say how a program runs.
type Options struct {
	Env     []string
	Signals chan os.Signal   // from CatchSignals
	Orders  <-chan os.Signal // further signals for the program; may be nil
	Stop    <-chan struct{}  // closing it stops the program and its descendants
	Log     *slog.Logger

	// Interrupted, if set, is called whenever the program is sent one of the signals with which people end a program.
	Interrupted func()

	// StopLeftovers also stops the descendants of a program that has ended by itself, except for daemons.
	StopLeftovers bool
}

// Run runs the program to its end. The program's failure is a *exit.Error.
func (p *Program) Run(o Options) error {
	stop, ended := make(chan stopSchedule, 1), make(chan struct{})
	defer close(ended)
	go func() {
		select {
		case <-o.Stop:
			stop <- defaultSchedule
		case <-ended:
		}
	}()

	if o.StopLeftovers {
		tree := newProcessTree(o.Log)
		defer tree.stopLeftovers(o.Signals)
	}
	return runProgram(p.path, p.argv, o.Env, o.Signals, o.Orders, stop, o.Interrupted, o.Log)
}

package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/exit"
	runprogram "countersign.io/countersign/cmd/internal/run/program"
	"countersign.io/countersign/identity/selfreport"
)

const outboundVariable = "COUNTERSIGN_OUTBOUND_"

// Supply gives the program more than its identity. *runsecrets.Supply implements it.
type Supply interface {
	// Start returns more variables for the program. ctx bounds only this call.
	Start(ctx context.Context, endpoint string, log *slog.Logger) ([]string, error)
	// Orders delivers signals for the program.
	Orders() <-chan os.Signal
	// Stopping is closed when the program and its descendants must be stopped.
	Stopping() <-chan struct{}
	// Close takes back what the program was given. A later call must return the same error.
	Close() error
}

// Exec runs the proxy, and argv once the proxy is ready, with this process's standard files. It takes over the
// process's signals. ctx and wait bound only the time before the program starts. The program's failure is a
// *exit.Error.
func (s *Service) Exec(ctx context.Context, argv []string, wait time.Duration, supply Supply,
	log *slog.Logger) error {
	command, err := runprogram.Find(argv)
	if err != nil {
		s.reportOnce(selfreport.Program, argv[0])
		return err
	}
	serving, drain := context.WithCancel(context.WithoutCancel(ctx))
	defer drain()
	// The proxy ends with its program. That is a crash, unless somebody has asked for it or the program is done.
	wanted, unwanted := context.WithCancel(context.WithoutCancel(ctx))
	defer unwanted()
	ended := make(chan struct{})
	var proxyErr error
	go func() { defer close(ended); proxyErr = s.run(serving, wanted.Done()) }()

	starting, started := context.WithTimeout(ctx, wait)
	defer started()
	var supplied []string
	var supplyErr error
	if err = s.awaitReady(ctx, wait); err == nil {
		supplied, supplyErr = supply.Start(starting, s.client.State().Endpoint, log)
	}
	signals := runprogram.CatchSignals()
	defer signal.Stop(signals)
	switch {
	case ctx.Err() != nil:
		err = fmt.Errorf("%q was not started: %w", argv[0], context.Cause(ctx))
	case err != nil:
		err = fmt.Errorf("%q was not started, because the proxy is not ready after %s (--wait): %w", argv[0], wait, err)
	case supplyErr != nil:
		err = fmt.Errorf("%q was not started: %w", argv[0], supplyErr)
	default:
		env := append(s.environment(os.Environ()), supplied...)
		stop := make(chan struct{})
		go func() {
			select {
			case <-supply.Stopping():
				unwanted()
			case <-ended:
			}
			close(stop)
		}()
		err = command.Run(runprogram.Options{
			Env: env, Signals: signals, Orders: supply.Orders(), Stop: stop, Interrupted: unwanted, Log: log,
		})
	}
	if !isCrash(err) {
		unwanted()
	}
	drain()
	_ = supply.Close() // the files must not wait for the drain, which a supervisor may cut short
	for {
		select {
		case sig := <-signals:
			if sig == unix.SIGINT || sig == unix.SIGTERM {
				s.EndDrain()
			}
		case <-ended:
			if proxyErr != nil {
				return proxyErr
			}
			return err
		}
	}
}

// isCrash reports whether a program has failed, other than by the signals with which people stop one.
func isCrash(err error) bool {
	const bySignal = 128
	failure, ok := errors.AsType[*exit.Error](err)
	return ok && failure.Code != bySignal+int(unix.SIGTERM) && failure.Code != bySignal+int(unix.SIGINT)
}

// environment adds the program's variables to env. Of two with the same name, exec.Cmd takes the last.
func (s *Service) environment(env []string) []string {
	st := s.client.State()
	env = slices.DeleteFunc(env, func(v string) bool { return strings.HasPrefix(v, outboundVariable) })
	env = append(env, "SPIFFE_ENDPOINT_SOCKET="+st.Endpoint, "COUNTERSIGN_SPIFFE_ID="+st.ID.String())
	for _, r := range s.routes {
		switch name, a := outboundVariable+r.name, r.listen; {
		case !r.outbound:
		case a.path != "":
			env = append(env, name+"="+a.path)
		default:
			a.host = cmp.Or(a.host, "127.0.0.1")
			env = append(env, name+"="+a.String(), name+"_HOST="+a.host, name+"_PORT="+strconv.Itoa(int(a.port)))
		}
	}
	return env
}

package diagnostics

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
)

// process is what the name of a socket claims. Anybody can open a socket with such a name.
type process struct {
	pid             int
	program, socket string
}

// listProcesses reads /proc/net/unix, whose eighth column is the name. Accepted connections repeat it.
func listProcesses(table, prefix string) (out []process) {
	for line := range strings.Lines(table) {
		columns := strings.Fields(line)
		if len(columns) != 8 {
			continue
		}
		rest, ours := strings.CutPrefix(columns[7], prefix)
		number, rest, _ := strings.Cut(rest, "/")
		program, _, _ := strings.Cut(rest, "/")
		pid, err := strconv.Atoi(number)
		if p := (process{pid, program, columns[7]}); ours && err == nil && pid > 0 && !slices.Contains(out, p) {
			out = append(out, p)
		}
	}
	slices.SortStableFunc(out, func(a, b process) int { return a.pid - b.pid })
	return out
}

// choose returns the sockets that claim the PID. Without one, there must be only one process.
func choose(all []process, pid int) ([]process, error) {
	var names []string
	for _, p := range all[:min(len(all), 20)] {
		names = append(names, fmt.Sprintf("%d (%.20s)", p.pid, p.program))
	}
	switch {
	case len(all) == 0:
		return nil, fmt.Errorf("%w: no running agent or proxy found. Run the command on the same machine or in "+
			"the same container as the agent or proxy",
			identity.ErrUnavailable)
	case pid == 0 && all[0].pid != all[len(all)-1].pid:
		return nil, fmt.Errorf("%w: several agents or proxies are running here. Select one with --pid: %s",
			identity.ErrInvalid,
			strings.Join(names, ", "))
	case pid == 0:
		return all, nil
	}
	chosen := slices.DeleteFunc(slices.Clone(all), func(p process) bool { return p.pid != pid })
	if len(chosen) == 0 {
		return nil, fmt.Errorf("%w: process %d is not an agent or proxy. Use --pid with one of these: %s",
			identity.ErrUnavailable, pid, strings.Join(names, ", "))
	}
	return chosen, nil
}

// dial connects to the first of the sockets that the kernel confirms to be of the process that it names.
func dial(ctx context.Context, claims []process) (net.Conn, error) {
	var cause error
	for _, p := range claims {
		conn, err := new(net.Dialer).DialContext(ctx, "unix", p.socket)
		if err != nil {
			cause = err
			continue
		}
		if cred, err := peercred.Of(conn); err == nil && int(cred.Pid) == p.pid {
			return conn, nil
		}
		conn.Close()
		cause = errors.New("the diagnostics socket belongs to a different process. If the program has just " +
			"restarted, try again")
	}
	return nil, fmt.Errorf("%w: connecting to process %d: %v", identity.ErrUnavailable, claims[0].pid, cause)
}

// AskLocal has an agent or a proxy of this PID namespace capture for d, and passes each part to add. pid may be 0 if
// there is only one.
func AskLocal(ctx context.Context, pid int, d time.Duration, add func(Part) error) error {
	prefix, err := namespacePrefix()
	if err != nil {
		return err
	}
	table, err := os.ReadFile("/proc/net/unix")
	if err != nil {
		return fmt.Errorf("looking for agents and proxies: %w", err)
	}
	claims, err := choose(listProcesses(string(table), prefix), pid)
	if err != nil {
		return err
	}
	conn, err := dial(ctx, claims)
	if err != nil {
		return err
	}
	return ask(ctx, conn, d, add)
}

// ask closes conn.
func ask(ctx context.Context, conn net.Conn, d time.Duration, add func(Part) error) error {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	messages := json.NewDecoder(io.LimitReader(conn, 2*maxBytes))
	for asked := false; ; {
		var m message
		err := messages.Decode(&m)
		switch {
		case err != nil:
			return fmt.Errorf("%w: the process has stopped answering (%v). Check its log", identity.ErrUnavailable, err)
		case m.Denied != "":
			return fmt.Errorf("%w: %s", identity.ErrDenied, m.Denied)
		case m.Error != "":
			return fmt.Errorf("%w: %s", identity.ErrPrecondition, m.Error)
		case m.Done:
			return nil
		case m.Part != nil:
			if err := add(*m.Part); err != nil {
				return err
			}
		case !asked:
			asked = true
			_ = json.NewEncoder(conn).Encode(request{d}) // if this fails, so does the next read
		}
	}
}

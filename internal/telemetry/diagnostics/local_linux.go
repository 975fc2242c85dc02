package diagnostics

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/internal/task/retry"
)

// An agent or a proxy is asked through an abstract Unix socket, because a pod's proxy has no folder that it can write
// to. Unlike the Workload API's socket, it cannot be mounted into a pod. But anybody in the network namespace can
// connect: the other containers of a pod, and on a node each pod with hostNetwork. Their root is not this process's
// root, so the caller must also be in the same PID namespace.
//
// The process speaks first. If it admits the caller, it reads one request, and sends the parts and a last message.

const (
	socketPrefix = "@countersign/debug/"
	maxRequest   = 1 << 10
	maxCallers   = 8                // admitted ones, at once
	localTimeout = 30 * time.Second // of each message
)

type request struct {
	Duration time.Duration `json:"duration"`
}

// message is empty if it only says that the caller is admitted.
type message struct {
	Part   *Part  `json:"part,omitempty"`
	Done   bool   `json:"done,omitempty"`
	Denied string `json:"denied,omitempty"`
	Error  string `json:"error,omitempty"`
}

// namespacePrefix begins the names of the sockets in this PID namespace. The PID, the program and a random text follow.
// Since the name cannot be guessed, nobody can take it first.
func namespacePrefix() (string, error) {
	var ns unix.Stat_t
	if err := unix.Stat("/proc/self/ns/pid", &ns); err != nil {
		return "", fmt.Errorf("reading /proc/self/ns/pid: %w", err)
	}
	return fmt.Sprintf("%s%d/", socketPrefix, ns.Ino), nil
}

// ServeLocal opens the socket for countersign-agent debug, and serves it until stop is called. No failure here may stop
// the program, so it is only logged. A Source without Settings is a part of another program, and gets no socket.
func ServeLocal(s Source, log *slog.Logger) (stop func()) {
	if s.Settings == nil {
		return func() {}
	}
	prefix, err := namespacePrefix()
	var l net.Listener
	if err == nil {
		l, err = net.Listen("unix", fmt.Sprintf("%s%d/%s/%s", prefix, os.Getpid(), s.Program, rand.Text()))
	}
	if err != nil {
		log.Warn("cannot open the debug socket, so countersign-agent debug cannot reach this process", "error", err)
		return func() {}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { NewCollector(s, log).serve(ctx, l, admitOperator) })
	return func() {
		cancel()
		l.Close()
		running.Wait()
	}
}

// serve returns once ctx has ended and l is closed. A refused caller gets no goroutine, and is not waited for.
func (c *Collector) serve(ctx context.Context, l net.Listener, admit func(unix.Ucred) error) {
	var callers sync.WaitGroup
	defer callers.Wait()
	slots := make(chan struct{}, maxCallers)
	for {
		conn, err := l.Accept()
		if err != nil { // out of descriptors, or closed
			if !retry.Sleep(ctx, time.Second) {
				return
			}
			continue
		}
		cred, err := peercred.Of(conn)
		if err == nil {
			err = admit(cred)
		}
		if err != nil {
			refuse(conn, message{Denied: err.Error()})
			continue
		}
		select {
		case slots <- struct{}{}:
			callers.Go(func() {
				c.answer(ctx, conn, fmt.Sprintf("uid %d, pid %d", cred.Uid, cred.Pid))
				<-slots
			})
		default:
			refuse(conn, message{Error: "too many debug commands are connected. Stop the others and try again"})
		}
	}
}

// refuse does not block, because the message fits into the buffer of a new connection.
func refuse(conn net.Conn, m message) {
	_ = sendMessage(conn, m) // the caller has gone
	conn.Close()
}

func sendMessage(conn net.Conn, m message) error {
	_ = conn.SetWriteDeadline(time.Now().Add(localTimeout)) // on a closed connection, the write fails too
	return json.NewEncoder(conn).Encode(m)
}

func (c *Collector) answer(ctx context.Context, conn net.Conn, by string) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { conn.Close() })
	var req request
	_ = conn.SetReadDeadline(time.Now().Add(localTimeout))
	if sendMessage(conn, message{}) != nil || json.NewDecoder(io.LimitReader(conn, maxRequest)).Decode(&req) != nil {
		return
	}
	_ = conn.SetReadDeadline(time.Time{})
	go func() { // the capture ends when its caller hangs up
		_, _ = io.CopyN(io.Discard, conn, maxRequest)
		cancel()
	}()
	last := message{Done: true}
	err := c.Capture(ctx, req.Duration, by, func(p Part) error { return sendMessage(conn, message{Part: &p}) })
	if ctx.Err() != nil {
		return
	}
	if err != nil {
		last = message{Error: strings.TrimPrefix(err.Error(), identity.ErrPrecondition.Error()+": ")}
	}
	_ = sendMessage(conn, last) // the caller has gone
}

func admitOperator(caller unix.Ucred) error { return admit(caller, os.Geteuid(), os.ReadFile) }

// admit requires root or the user self, in this process's PID namespace.
func admit(caller unix.Ucred, self int, readFile func(string) ([]byte, error)) error {
	if caller.Uid != 0 && int(caller.Uid) != self {
		return fmt.Errorf("uid %d is neither root nor the user of the agent or proxy. Run the command as one of "+
			"those users", caller.Uid)
	}
	elsewhere := errors.New("the caller is in another PID namespace. Run the command in the same container as the " +
		"agent or proxy")
	if caller.Pid == 0 { // the kernel has no number for it here
		return elsewhere
	}
	// So the caller is in this namespace or in one below it, where it would have more PIDs.
	own, ownErr := readFile("/proc/self/status")
	other, err := readFile(fmt.Sprintf("/proc/%d/status", caller.Pid))
	if err := errors.Join(ownErr, err); err != nil {
		return fmt.Errorf("the agent or proxy cannot inspect the calling process (%w). Run the command as uid %d",
			err, self)
	}
	if countPIDs(own) != countPIDs(other) {
		return elsewhere
	}
	return nil
}

// countPIDs returns in how many PID namespaces the process with this /proc/PID/status has a number.
func countPIDs(status []byte) int {
	_, rest, _ := strings.Cut(string(status), "\nNSpid:")
	line, _, _ := strings.Cut(rest, "\n")
	return len(strings.Fields(line))
}

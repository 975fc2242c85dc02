package health

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"time"

	"countersign.io/countersign/internal/text/errtext"
)

// Readiness also changes as time passes, without an event, so Watch asks as a probe of /ready does.
const (
	askWhileStarting = 100 * time.Millisecond
	askWhileRunning  = 2 * time.Second
)

// maxStatus keeps a message below the 4,096 bytes that systemd reads.
const maxStatus = 1000

// Notifier tells a service manager what /ready says, by the protocol of sd_notify(3). A nil Notifier does nothing.
type Notifier struct {
	socket  string
	log     *slog.Logger
	running time.Duration // askWhileRunning; a test has less
}

// NewNotifier takes the value of NOTIFY_SOCKET. It returns nil if that is empty.
func NewNotifier(socket string, log *slog.Logger) *Notifier {
	if socket == "" {
		return nil
	}
	return &Notifier{socket: socket, log: log, running: askWhileRunning}
}

// Watch reports until ctx ends. It sends READY=1 when ready first returns nil, and keeps the line that "systemctl
// status" shows current before and after that. Its arguments are those of Serve.
func (n *Notifier) Watch(ctx context.Context, ready func() error, notes ...func() []string) {
	if n == nil {
		return
	}
	var shown string
	var started, warned bool
	for {
		status, ok := statusOf(ready, notes)
		if status != shown {
			message := statusLine(status)
			if ok && !started {
				message += "READY=1\n"
			}
			// A message that was lost is sent again in the next round.
			if err := n.send(message); err == nil {
				shown, started = status, started || ok
			} else if !warned {
				warned = true
				n.log.Warn("cannot send the readiness notification to systemd", "error", err)
			}
		}
		pause := n.running
		if !started {
			pause = askWhileStarting
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			_ = n.send(statusLine("stopping") + "STOPPING=1\n") // the manager sees the exit in any case
			return
		}
	}
}

// Ended leaves the reason of a failure in "systemctl status".
func (n *Notifier) Ended(err error) {
	if n != nil && err != nil {
		_ = n.send(statusLine("failed: " + errtext.OnePrefix(err.Error()))) // standard error has it too
	}
}

func notReady(err error) string { return "not ready: " + errtext.OnePrefix(err.Error()) }

func statusOf(ready func() error, notes []func() []string) (status string, ok bool) {
	if err := ready(); err != nil {
		return notReady(err), false
	}
	status = "ready"
	for _, f := range notes {
		for _, s := range f() {
			status += "; degraded: " + s
		}
	}
	return status, true
}

// statusLine makes one line of valid UTF-8. A reason may quote a peer, and a second line would be an assignment.
func statusLine(text string) string {
	if len(text) > maxStatus {
		text = text[:maxStatus] + "..."
	}
	return "STATUS=" + strings.Map(func(r rune) rune {
		if r < ' ' || r >= 0x7f && r < 0xa0 {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(text, "?")) + "\n"
}

func (n *Notifier) send(message string) error {
	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: n.socket, Net: "unixgram"})
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetWriteDeadline(time.Now().Add(time.Second)); err != nil {
		return err
	}
	_, err = conn.Write([]byte(message))
	return err
}

package localsocket

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

func TestAClosedSocketIsNotCalledDead(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if err := os.Chmod(socket, 0); err != nil {
		t.Fatal(err)
	}
	answer := make(chan error)
	go func() {
		// Root may open anything, so this thread becomes an ordinary user. It ends with the goroutine.
		runtime.LockOSThread()
		_ = unix.Setfsuid(65534)
		answer <- Explain("member", socket, "", identity.ErrUnavailable)
	}()
	if err := <-answer; !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "may not open") {
		t.Error(err)
	}
}

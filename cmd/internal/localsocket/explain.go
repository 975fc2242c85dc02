package localsocket

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
)

// Explain adds the server and its socket to a failed call's error. It adds "is it running?" only if nothing listens
// on the socket, because the question would mislead if the server merely has no leader, or is closed to this user. hint
// names the commands that start the server, or is empty.
func Explain(what, socket, hint string, err error) error {
	if strings.HasPrefix(socket, "tcp:") {
		return fmt.Errorf("asking the %s at %s: %w", what, socket, err)
	}
	conn, dialErr := net.DialTimeout("unix", strings.TrimPrefix(strings.TrimPrefix(socket, "unix:"), "//"), time.Second)
	if errors.Is(dialErr, fs.ErrPermission) { // scripts rely on one exit code for every socket that does not answer
		return fmt.Errorf("%w: your user may not open the %s's socket %s. Run this command with sudo, or as the "+
			"%[2]s's user",
			identity.ErrUnavailable, what, socket)
	}
	if dialErr != nil {
		if hint != "" {
			hint = ". Start it with " + hint
		}
		// gRPC's text for a failed dial adds nothing to the system's. Any other error may say what became of the call.
		errno, ok := errors.AsType[syscall.Errno](dialErr)
		if ok && strings.Contains(err.Error(), "Error while dialing") {
			return fmt.Errorf("%w: cannot connect to the %s at %s (is it running?): %v%s",
				identity.ErrUnavailable, what, socket, errno, hint)
		}
		return fmt.Errorf("asking the %s at %s (is it running?): %w%s", what, socket, err, hint)
	}
	conn.Close()
	return fmt.Errorf("asking the %s at %s: %w", what, socket, err)
}

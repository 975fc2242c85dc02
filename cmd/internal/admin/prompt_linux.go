package admin

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// maxLine is where Linux silently cuts a line that is typed at a terminal.
const maxLine = 4095

// prompt reads one line from standard input, which is a terminal, without echo.
func prompt(cmd *cobra.Command, question string) ([]byte, error) {
	terminal := cmd.InOrStdin().(*os.File)
	fd := int(terminal.Fd())
	before, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err == nil {
		quiet := *before
		quiet.Lflag = quiet.Lflag&^unix.ECHO | unix.ICANON | unix.ISIG
		quiet.Iflag |= unix.ICRNL
		err = unix.IoctlSetTermios(fd, unix.TCSETS, &quiet)
	}
	if err != nil {
		return nil, fmt.Errorf("switching off the terminal's echo: %w", err)
	}
	// TCSETSF discards unread input, so that the shell does not run the rest of a pasted value.
	defer func() { _ = unix.IoctlSetTermios(fd, unix.TCSETSF, before) }()
	fmt.Fprint(cmd.ErrOrStderr(), question)
	defer fmt.Fprintln(cmd.ErrOrStderr())
	return interruptible(cmd.Context(), func() ([]byte, error) {
		typed := make([]byte, maxLine+1)
		n, err := terminal.Read(typed)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("reading the value: %w", err)
		}
		value := bytes.TrimSuffix(typed[:n], []byte("\n"))
		if len(value) >= maxLine || moreTyped(fd) {
			return nil, fmt.Errorf("%w: the prompt accepts only one line of less than %d bytes. Use --file or a pipe",
				identity.ErrInvalid, maxLine)
		}
		return value, nil
	})
}

// moreTyped reports whether input follows at once, as it does when several lines are pasted.
func moreTyped(fd int) bool {
	mode, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return true
	}
	mode.Lflag &^= unix.ICANON // a last line without its end counts too
	mode.Cc[unix.VMIN], mode.Cc[unix.VTIME] = 0, 1
	if unix.IoctlSetTermios(fd, unix.TCSETS, mode) != nil {
		return true
	}
	n, _ := unix.Read(fd, make([]byte, 1))
	return n > 0
}

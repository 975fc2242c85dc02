package admin

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// newTerminal returns the user's and the program's end of a pseudo-terminal.
func newTerminal(t *testing.T) (user, program *os.File) {
	user, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip("no pseudo-terminals here:", err)
	}
	t.Cleanup(func() { user.Close() })
	n, err := unix.IoctlGetInt(int(user.Fd()), unix.TIOCGPTN)
	if err = errors.Join(err, unix.IoctlSetPointerInt(int(user.Fd()), unix.TIOCSPTLCK, 0)); err != nil {
		t.Fatal(err)
	}
	if program, err = os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { program.Close() })
	return user, program
}

// atPrompt calls itself when the prompt is printed.
type atPrompt func()

func (f atPrompt) Write(p []byte) (int, error) {
	if len(p) > 1 {
		f()
	}
	return len(p), nil
}

func TestPrompt(t *testing.T) {
	for typed, want := range map[string]string{
		"s3cret\r": "s3cret", "\r": "is empty", "s3cret\rmore": "one line", "": "interrupted",
	} {
		user, program := newTerminal(t)
		ctx, interrupt := context.WithCancel(t.Context())
		cmd := &cobra.Command{}
		cmd.SetContext(ctx)
		cmd.SetIn(program)
		cmd.SetErr(atPrompt(func() {
			if fmt.Fprint(user, typed); typed == "" {
				interrupt()
			}
		}))
		value, err := readValue(cmd, "a", "-")
		interrupt()
		if string(value) != want && !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: %q, %v", typed, value, err)
		}
		fmt.Fprint(user, "x")
		shown := make([]byte, 100)
		if n, _ := user.Read(shown); string(shown[:n]) != "x" {
			t.Errorf("%q: the terminal shows %q: want only what was typed afterwards", typed, shown[:n])
		}
	}
}

func TestTerminalGetsOnlyText(t *testing.T) {
	_, program := newTerminal(t)
	for value, ok := range map[string]bool{
		"pä ss\tword\r\n": true, "\x1b[2J": false, "a\rb": false, "\xff": false, "\u009b": false, "\u202e": false,
	} {
		if err := writeValue(program, []byte(value)); (err == nil) != ok {
			t.Errorf("%q: %v", value, err)
		}
		var file strings.Builder
		if err := writeValue(&file, []byte(value)); err != nil || file.String() != value {
			t.Errorf("%q: a file got %q, %v", value, file.String(), err)
		}
	}
}

func TestOversizedInputIsNotReadToItsEnd(t *testing.T) {
	in, cmd := strings.NewReader(strings.Repeat("x", 2*secret.MaxValueBytes)), &cobra.Command{}
	cmd.SetContext(t.Context())
	cmd.SetIn(in)
	if _, err := readValue(cmd, "a", "-"); !errors.Is(err, identity.ErrInvalid) || in.Len() != secret.MaxValueBytes-1 {
		t.Errorf("%d bytes are left: %v", in.Len(), err)
	}
}

func TestOversizedFileIsNotRead(t *testing.T) {
	path := filepath.Join(t.TempDir(), "entries.json")
	if err := os.WriteFile(path, []byte("12345"), 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	cmd := &cobra.Command{}
	cmd.SetContext(t.Context())
	cmd.SetIn(file)

	if _, err := readInput(cmd, "-", 4); !errors.Is(err, errTooLarge) {
		t.Errorf("got the error %v, want the file to be too large", err)
	}
	if data, err := readInput(cmd, "-", 5); string(data) != "12345" {
		t.Errorf("got %q and the error %v at the limit, want the whole file, still unread", data, err)
	}
}

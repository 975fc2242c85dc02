package files

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// The lock is per process, so the first writer is a copy of this test.
func TestSecondWriterFailsWithThePIDOfTheFirst(t *testing.T) {
	const variable = "TEST_FIRST_WRITER"
	if dir := os.Getenv(variable); dir != "" {
		d := &Directory{Path: dir, Exclusive: true}
		wantSync(t, d, pair("c", "k"), true)
		must(t, os.RemoveAll(dir)) // the lock must come back with the directory
		wantSync(t, d, pair("c", "k"), false)
		fmt.Println("written")
		_, _ = io.ReadAll(os.Stdin)
		return
	}

	dir := t.TempDir()
	first := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	first.Env = append(os.Environ(), variable+"="+dir)
	in, err := first.StdinPipe()
	must(t, err)
	out, err := first.StdoutPipe()
	must(t, err)
	must(t, first.Start())
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "written\n" {
		t.Fatalf("the first writer says %q (%v), want it to have written", line, err)
	}

	second := &Directory{Path: dir, Exclusive: true}
	_, err = second.Sync([]File{{Name: "token", Mode: 0o600}})
	for _, err := range []error{err, second.Withdraw("key")} {
		if pid := fmt.Sprintf("PID %d ", first.Process.Pid); !errors.Is(err, identity.ErrExists) ||
			!strings.Contains(err.Error(), pid) {
			t.Errorf("got %v, want an error with %s", err, pid)
		}
	}
	second.Unlock()
	wantSync(t, &Directory{Path: dir, Plain: true}, []File{{Name: "token", Mode: 0o600}}, true)
	wantFile(t, dir+"/key", "k", 0o600)

	must(t, errors.Join(in.Close(), first.Wait())) // it leaves the lock's file, as after a crash
	wantSync(t, second, pair("c", "2"), true)
	second.Unlock()
	if _, err := os.Lstat(dir + "/" + lockName); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v for the lock's file after Unlock, want none", err)
	}
}

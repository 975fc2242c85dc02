package node

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestOutputLeavesOutALineThatIsBeingWritten(t *testing.T) {
	name := filepath.Join(t.TempDir(), "0.log")
	const log = "time stdout P o\ntime stdout F ne\ntime stdout F tw"
	if err := os.WriteFile(name, []byte(log), 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := os.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	output := Output{file: file}
	if got, err := output.Lines(); err != nil || !slices.Equal(got, []string{"one"}) {
		t.Errorf("lines = %q, %v, want only the finished line", got, err)
	}
}

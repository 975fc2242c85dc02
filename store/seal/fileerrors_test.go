package seal

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestKeyFileErrorHasOneCause checks that no layer repeats the cause, and that nothing follows a command to copy.
func TestKeyFileErrorHasOneCause(t *testing.T) {
	const wrongLength = "the key file PATH must contain exactly 32 raw bytes, or those bytes as base64 (44 " +
		"characters) or hex (64 digits), saved as UTF-8 or as UTF-16 with a byte-order mark. Restore it from your " +
		`copy. If the key has never been used, you can generate one with "head -c 32 /dev/urandom"`
	for name, c := range map[string]struct {
		size int
		mode fs.FileMode
		want string
	}{
		"long hex": {65, 0o600, wrongLength},
		"huge":     {5000, 0o600, wrongLength},
		"empty":    {0, 0o600, wrongLength},
		"readable": {32, 0o644, "PATH is accessible to other users (mode 0644). To fix that, run: `chmod 0600 PATH`"},
	} {
		path := filepath.Join(t.TempDir(), "kek")
		err := os.WriteFile(path, []byte(strings.Repeat("a", c.size)), c.mode)
		if err = errors.Join(err, os.Chmod(path, c.mode)); err != nil {
			t.Fatal(err)
		}
		_, err = OpenKEK(t.Context(), "file:"+path, Options{})
		want := "the key cannot be used: " + strings.ReplaceAll(c.want, "PATH", path)
		if !errors.Is(err, ErrKEK) || err.Error() != want {
			t.Errorf("%s: got %v, want %s", name, err, want)
		}
	}
}

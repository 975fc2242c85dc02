// Package socketpath has the rules for the path of a Unix socket that a service binds. Starts and config check share
// them. The errors have no sentinel, so the caller adds one, and says which socket it is.
package socketpath

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"countersign.io/countersign/internal/text/shellword"
)

// MaxBytes is what sockaddr_un holds besides the final zero (unix(7)).
const MaxBytes = 107

// CheckForm refuses a path that no machine can bind.
func CheckForm(path string) error {
	if _, name := filepath.Split(path); name == "" || name == "." || name == ".." {
		return fmt.Errorf("%s is a directory path. End the path with the socket's file name", path)
	}
	if len(path) > MaxBytes {
		return fmt.Errorf("the path is too long for a Unix socket (%d bytes, the limit is %d). Choose a shorter path",
			len(path), MaxBytes)
	}
	return nil
}

// CheckFolder refuses a path whose folder others may write to, because they could put a socket of their own there. It
// leaves a folder that it cannot see to the bind.
func CheckFolder(path string) error {
	dir := filepath.Dir(path)
	info, err := os.Stat(dir)
	if err == nil && info.Mode().Perm()&0o022 != 0 && info.Mode()&fs.ModeSticky == 0 {
		return fmt.Errorf("other users can write to the directory %s, so they could replace the socket. To fix that, "+
			"run: `chmod go-w %s`", dir, shellword.Quote(dir))
	}
	return nil
}

// CheckType refuses a path at which there is anything but a socket. A start removes nothing else.
func CheckType(path string) error {
	if info, err := os.Lstat(path); err == nil && info.Mode().Type() != fs.ModeSocket {
		return fmt.Errorf("%s already exists and is not a socket. Move it away, or choose another path", path)
	}
	return nil
}

package files

import (
	"bytes"
	"cmp"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"
)

// isCurrent reports whether a generation is just what writeGeneration would make of files. It accepts only a directory
// of this process's user, because the owner of the folder around it could have put another one there.
func isCurrent(root *os.Root, name string, files []File) bool {
	if !strings.HasPrefix(name, generation) || strings.Contains(name, "/") {
		return false
	}
	dir, err := root.Lstat(name)
	if err != nil || !dir.IsDir() || dir.Mode().Perm() != 0o755 {
		return false
	}
	user, group := owners(dir) // which a new file gets by default
	if user != os.Geteuid() {
		return false
	}
	at, err := root.OpenRoot(name + "/.")
	if err != nil {
		return false
	}
	defer at.Close()
	if entries, err := fs.ReadDir(at.FS(), "."); err != nil || len(entries) != len(files) {
		return false
	}
	for _, f := range files {
		info, err := at.Lstat(f.Name)
		if err != nil {
			return false
		}
		uid, gid := owners(info)
		if uid != cmp.Or(f.UID, user) || gid != cmp.Or(f.GID, group) || !holds(at, f.Name, f) {
			return false
		}
	}
	return true
}

func owners(info fs.FileInfo) (uid, gid int) {
	st := info.Sys().(*syscall.Stat_t)
	return int(st.Uid), int(st.Gid)
}

// holds reports whether path is a regular file with f's data and mode. Another user may change the file meanwhile, so
// the read is limited, and goes only to the file that was examined.
func holds(root *os.Root, path string, f File) bool {
	info, err := root.Lstat(path)
	if err != nil || info.Mode() != f.Mode || info.Size() != int64(len(f.Data)) {
		return false
	}
	in, err := root.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return false
	}
	defer in.Close()
	if opened, err := in.Stat(); err != nil || opened.Mode() != f.Mode || !os.SameFile(info, opened) {
		return false
	}
	data := make([]byte, len(f.Data))
	defer clear(data)
	_, err = io.ReadFull(in, data)
	return err == nil && bytes.Equal(data, f.Data)
}

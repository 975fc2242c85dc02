package files

import (
	"crypto/sha256"
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"
)

// record describes a file that a Directory has written.
type record struct {
	name      string
	size      int64
	sum       [sha256.Size]byte
	access    access
	withdrawn bool // so its return is a change, even with the same content
}

// access says who may use a file.
type access struct {
	mode     fs.FileMode
	uid, gid int
}

// accessOf follows links within root. It returns the zero value if the file is missing.
func accessOf(root *os.Root, name string) access {
	info, err := root.Stat(name)
	if err != nil {
		return access{}
	}
	uid, gid := owners(info)
	return access{info.Mode(), uid, gid}
}

func (r record) hasContent(f File) bool {
	return !r.withdrawn && r.name == f.Name && r.sum == sha256.Sum256(f.Data)
}

// isOnDisk reports whether a program that opens the file's name reads the recorded content. Another user may change
// the file meanwhile, so the read is limited, and goes only to the regular file that was examined.
func (r record) isOnDisk(root *os.Root) bool {
	info, err := root.Stat(r.name)
	if err != nil || !info.Mode().IsRegular() || info.Size() != r.size {
		return false
	}

	in, err := root.OpenFile(r.name, os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0)
	if err != nil {
		// A process can give a file to another user without having the right to read it afterwards.
		return errors.Is(err, fs.ErrPermission)
	}
	defer in.Close()
	if opened, err := in.Stat(); err != nil || !os.SameFile(info, opened) {
		return false
	}

	data := make([]byte, r.size)
	defer clear(data)
	_, err = io.ReadFull(in, data)
	return err == nil && sha256.Sum256(data) == r.sum
}

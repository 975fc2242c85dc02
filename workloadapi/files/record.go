package files

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// record describes a file that a Directory has written.
type record struct {
	name      string
	given     [sha256.Size]byte // of the content that Sync got
	size      int64             // this and sum describe the content on the disk, which a command may have edited
	sum       [sha256.Size]byte
	access    access
	adopted   *adoption // nil unless the directory has been lent since the content changed
	withdrawn bool      // so its return is a change, even with the same content
}

// access says who may use a file.
type access struct {
	mode     fs.FileMode
	uid, gid int
}

// adoption is what a file was at the end of Directory.Lend. The content and the access come from one open file, so a
// repair gives the key to nobody who has only planted a file under its name.
type adoption struct {
	access
	data []byte
	acl  []byte // if there is one, the mode's group bits are its mask, and would mean something else without it
}

const (
	aclAttribute = "system.posix_acl_access"
	maxACL       = 64 << 10 // the kernel's limit for an attribute
	maxEdited    = 4 << 20  // a file that a command has made larger counts as damaged
)

// accessOf follows links within root. It returns the zero value if the file is missing.
func accessOf(root *os.Root, name string) access {
	info, err := root.Stat(name)
	if err != nil {
		return access{}
	}
	return accessIn(info)
}

func accessIn(info fs.FileInfo) access {
	uid, gid := owners(info)
	return access{info.Mode(), uid, gid}
}

func hasContent(r record, f File) bool {
	return !r.withdrawn && r.name == f.Name && r.given == sha256.Sum256(f.Data)
}

// matches reports whether a program that opens the file's name reads the recorded content, with the recorded access.
// With adopt it records the file as it is instead, unless that is missing. Another user may change the file meanwhile,
// so the read is limited, and goes only to the regular file that was examined.
func (r *record) matches(root *os.Root, adopt bool) bool {
	info, err := root.Stat(r.name)
	if err != nil || !info.Mode().IsRegular() {
		return false
	}
	mayBeEdited := adopt && info.Size() <= maxEdited && !mayBePlanted(root, info)
	if info.Size() != r.size && !mayBeEdited {
		return false
	}

	// A process can give a file to another user without having the right to read it afterwards.
	in, err := root.OpenFile(r.name, os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0)
	if err != nil && !errors.Is(err, fs.ErrPermission) {
		return false
	}
	if err == nil {
		defer in.Close()
		data := make([]byte, info.Size())
		defer clear(data)
		if opened, err := in.Stat(); err != nil || !os.SameFile(info, opened) {
			return mayBeEdited // the command is at work, and the end of the loan looks again
		}
		if _, err := io.ReadFull(in, data); err != nil {
			return mayBeEdited
		}

		sum := sha256.Sum256(data)
		if sum != r.sum && !mayBeEdited {
			return false
		}
		if adopt {
			r.sum, r.adopted = sum, &adoption{accessIn(info), bytes.Clone(data), aclOf(in)}
		}
	}

	if adopt {
		r.size, r.access = info.Size(), accessIn(info)
	}
	return r.access == accessIn(info)
}

// aclOf returns nil if the file has no ACL.
func aclOf(f *os.File) []byte {
	acl := make([]byte, maxACL)
	n, err := unix.Fgetxattr(int(f.Fd()), aclAttribute, acl)
	if err != nil {
		return nil
	}
	return bytes.Clone(acl[:n])
}

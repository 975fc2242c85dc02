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
	size      int64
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

// adoption is the access that a file had at the end of Directory.Lend.
type adoption struct {
	access
	acl []byte // if there is one, the mode's group bits are its mask, and would mean something else without it
}

const (
	aclAttribute = "system.posix_acl_access"
	maxACL       = 64 << 10 // the kernel's limit for an attribute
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
	return !r.withdrawn && r.name == f.Name && r.sum == sha256.Sum256(f.Data)
}

// matches reports whether a program that opens the file's name reads the recorded content, with the recorded access.
// With adopt it records the access of such a file instead. Another user may change the file meanwhile, so the read is
// limited, and goes only to the regular file that was examined.
func (r *record) matches(root *os.Root, adopt bool) bool {
	info, err := root.Stat(r.name)
	if err != nil || !info.Mode().IsRegular() || info.Size() != r.size {
		return false
	}

	// A process can give a file to another user without having the right to read it afterwards.
	in, err := root.OpenFile(r.name, os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0)
	if err != nil && !errors.Is(err, fs.ErrPermission) {
		return false
	}
	if err == nil {
		defer in.Close()
		if opened, err := in.Stat(); err != nil || !os.SameFile(info, opened) || !r.isReadFrom(in) {
			return false
		}
		// A repair may give the content only to an owner who is known to have it, and not to one who planted a file.
		if adopt {
			r.adopted = &adoption{accessIn(info), aclOf(in)}
		}
	}

	if adopt {
		r.access = accessIn(info)
	}
	return r.access == accessIn(info)
}

func (r *record) isReadFrom(in io.Reader) bool {
	data := make([]byte, r.size)
	defer clear(data)
	_, err := io.ReadFull(in, data)
	return err == nil && sha256.Sum256(data) == r.sum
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

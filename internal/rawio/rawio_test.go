package rawio

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"
)

func pair(t *testing.T) (ends [2]*Conn) {
	t.Helper()
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	for i, fd := range fds {
		f := os.NewFile(uintptr(fd), "socket")
		socket, err := net.FileConn(f)
		f.Close()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { socket.Close() })
		if ends[i], err = New(socket.(*net.UnixConn)); err != nil {
			t.Fatal(err)
		}
	}
	return ends
}

func TestMoreThanTheSocketHolds(t *testing.T) {
	ends, sent := pair(t), make([]byte, 2<<20)
	rand.Read(sent)
	go func() {
		if n, err := ends[0].Write(sent); n != len(sent) || err != nil {
			t.Errorf("wrote %d bytes: %v", n, err)
		}
		ends[0].socket.Close()
	}()
	if got, err := io.ReadAll(ends[1]); err != nil || !bytes.Equal(got, sent) {
		t.Errorf("read %d other bytes: %v", len(got), err)
	}
}

// ordinaryReads keeps what was read by ordinary system calls.
type ordinaryReads struct {
	net.Conn
	got []byte
}

func (o *ordinaryReads) Read(p []byte) (int, error) {
	n, err := o.Conn.Read(p)
	o.got = append(o.got, p[:max(n, 0)]...)
	return n, err
}

func TestDescriptorsAreLeftToOrdinaryReads(t *testing.T) {
	null, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	for _, flags := range []int{0, syscall.MSG_OOB} {
		ends := pair(t)
		ordinary := &ordinaryReads{Conn: ends[1].socket}
		ends[1].socket = ordinary
		ends[0].Write([]byte("a"))
		ends[0].raw.Control(func(fd uintptr) {
			err = syscall.Sendmsg(int(fd), []byte("R"), syscall.UnixRights(int(null.Fd())), nil, flags)
		})
		if err == syscall.EOPNOTSUPP { // a kernel without out-of-band bytes
			continue
		}
		ends[0].Write([]byte("z"))
		ends[0].socket.Close()
		got, err := io.ReadAll(ends[1])
		if err != nil || string(got) != "aRz" || !bytes.HasSuffix(ordinary.got, []byte("R")) {
			t.Errorf("flags %d: read %q, of it %q by ordinary calls: %v", flags, got, ordinary.got, err)
		}
	}
}

func TestFailures(t *testing.T) {
	ends, p := pair(t), make([]byte, 1)
	if n, err := ends[0].Read(nil); n != 0 || err != nil {
		t.Errorf("an empty read: %d, %v", n, err)
	}
	if n, err := ends[0].Write(nil); n != 0 || err != nil {
		t.Errorf("an empty write: %d, %v", n, err)
	}
	ends[0].socket.SetDeadline(time.Now().Add(time.Millisecond))
	if _, err := ends[0].Read(p); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a read past the deadline: %v", err)
	}
	ends[0].socket.Close()
	if _, err := ends[0].Read(p); !errors.Is(err, net.ErrClosed) {
		t.Errorf("a read of a closed socket: %v", err)
	}
	if _, err := ends[1].Write(p); !errors.Is(err, syscall.EPIPE) {
		t.Errorf("a write to a peer that is gone: %v", err)
	}
}

func TestReadable(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	for _, want := range []bool{false, true} {
		if got, err := Readable(int(r.Fd())); got != want || err != nil {
			t.Errorf("got %v, %v, want %v", got, err, want)
		}
		w.Close()
	}
}

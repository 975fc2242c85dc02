package cli

import (
	"io"
	"log"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc/grpclog"

	"countersign.io/countersign/internal/telemetry/loglevel"
)

// flushWait is how long a program that ends waits for the reader of its log.
const flushWait = 2 * time.Second

// errorStream is a command's standard error. Once the command has made a logger, nothing that is written here waits for
// the reader. Other commands write directly, so that they lose nothing to a pager.
type errorStream struct {
	to    io.Writer
	once  sync.Once
	queue atomic.Pointer[loglevel.Queue]
	// hangups is nil unless the command is a Service.
	hangups chan os.Signal
}

func (s *errorStream) Write(p []byte) (int, error) {
	if q := s.queue.Load(); q != nil {
		return q.Write(p)
	}
	return s.to.Write(p)
}

func (s *errorStream) startQueue() *loglevel.Queue {
	s.once.Do(func() {
		s.queue.Store(loglevel.NewQueue(s.to))
		if s.to == os.Stderr {
			signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) // a reader that is gone must not end the program
		}
	})
	return s.queue.Load()
}

func (s *errorStream) flush() {
	if q := s.queue.Load(); q != nil {
		q.Flush(flushWait)
	}
}

// adoptLibraries redirects the libraries that write to standard error by themselves, such as net/http.
func (s *errorStream) adoptLibraries() {
	log.SetOutput(s)
	if os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL") == "" { // otherwise somebody is debugging, and wants gRPC's own logger
		grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, s))
	}
}

// File returns the file behind one of a command's streams, if there is one.
func File(stream any) (*os.File, bool) {
	if s, ok := stream.(*errorStream); ok {
		stream = s.to
	}
	f, ok := stream.(*os.File)
	return f, ok
}

package durable

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/term"
)

// IsStdin reports whether the path of a secret's file names standard input.
func IsStdin(path string) bool { return path == "-" || path == "/dev/stdin" }

// ReadPrivate is ReadPrivateFile, except that it reads standard input to its end if IsStdin(path).
func ReadPrivate(ctx context.Context, path string, max int64) ([]byte, error) {
	if IsStdin(path) {
		return readStdin(ctx, os.Stdin, max)
	}
	return ReadPrivateFile(path, max)
}

// readStdin refuses a terminal, which would show the secret, and would stop a process in the background.
func readStdin(ctx context.Context, in *os.File, max int64) ([]byte, error) {
	if term.IsTerminal(int(in.Fd())) {
		return nil, errors.New("standard input is a terminal. Pass the token through a pipe")
	}
	type result struct {
		data []byte
		err  error
	}
	done := make(chan result, 1)
	go func() { // nothing can interrupt this read, so it may last as long as the process
		data, err := io.ReadAll(io.LimitReader(in, max+1))
		done <- result{data, err}
	}()
	select {
	case <-ctx.Done():
		return nil, fmt.Errorf("waiting for the end of standard input: %w", ctx.Err())
	case r := <-done:
		switch {
		case r.err != nil:
			return nil, r.err
		case len(r.data) == 0:
			return nil, errors.New("standard input is empty. Pass the token through a pipe")
		case int64(len(r.data)) > max:
			clear(r.data)
			return nil, refuse(ErrTooLarge, "standard input has more than %d bytes", max)
		}
		return r.data, nil
	}
}

package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"countersign.io/countersign/identity"
)

var errTooLarge = errors.New("the input is too large")

// readInput reads a file or, for "-", standard input. Pipes are welcome, because they keep values off the disk.
func readInput(cmd *cobra.Command, file string, limit int64) ([]byte, error) {
	return interruptible(cmd.Context(), func() ([]byte, error) {
		r := cmd.InOrStdin()
		if file != "-" {
			f, err := os.Open(file)
			if err != nil {
				return nil, fmt.Errorf("%w: reading the input: %v", identity.ErrInvalid, err)
			}
			defer f.Close()
			r = f
		}
		if isLargerFile(r, limit) {
			return nil, errTooLarge
		}

		data, err := io.ReadAll(io.LimitReader(r, limit+1))
		if err != nil {
			return nil, fmt.Errorf("%w: reading the input: %v", identity.ErrInvalid, err)
		}
		if int64(len(data)) > limit {
			return nil, errTooLarge
		}
		return data, nil
	})
}

// isLargerFile reports whether r is a regular file of more than limit bytes, which need not be read to reject it.
func isLargerFile(r io.Reader, limit int64) bool {
	f, ok := r.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode().IsRegular() && info.Size() > limit
}

// interruptible abandons a read at Ctrl-C, which only cancels the context.
func interruptible(ctx context.Context, read func() ([]byte, error)) ([]byte, error) {
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = read()
		done <- err
	}()
	select {
	case err := <-done:
		return data, err
	case <-ctx.Done():
		return nil, errors.New("interrupted while reading the input, so nothing was stored")
	}
}

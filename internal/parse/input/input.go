// Package input reads the small files that an operator names in a flag or a setting. Every read has a size limit.
package input

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/textfile"
)

// ReadFile reads a regular file of at most limit bytes; it never waits on a FIFO.
func ReadFile(path string, limit int64) ([]byte, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() {
		return nil, errors.Join(fmt.Errorf("%w: %s is not a regular file", identity.ErrInvalid, path), err)
	}
	data, err := io.ReadAll(io.LimitReader(f, limit+1))
	if err != nil {
		return nil, fmt.Errorf("reading %s: %w", path, err)
	}
	if int64(len(data)) > limit {
		return nil, fmt.Errorf("%w: %s is larger than %d bytes", identity.ErrInvalid, path, limit)
	}
	return data, nil
}

// MaxBytes bounds what an operator's file may hold.
const MaxBytes = 1 << 20

// ReadJSON is Read for a JSON document that members will parse. It converts what editors and shells save to plain
// UTF-8, and leaves valid JSON unchanged, because registrations are compared by their text.
func ReadJSON(path string) ([]byte, error) {
	raw, err := Read(path)
	if err != nil || len(raw) == 0 || json.Valid(raw) {
		return raw, err
	}
	if raw, err = textfile.Decode(raw); err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, path, err)
	}
	return raw, nil
}

// ReadToken reads a file with one token, and returns the token without the white space around it.
func ReadToken(path string) ([]byte, error) {
	raw, err := ReadFile(path, identity.MaxTokenBytes)
	if err != nil {
		return nil, err
	}
	if raw, err = textfile.Value(raw); err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, path, err)
	}
	return raw, nil
}

// Read reads a small file an operator named; "-" is standard input, "" nothing.
func Read(path string) ([]byte, error) {
	switch path {
	case "":
		return nil, nil
	case "-":
		data, err := io.ReadAll(io.LimitReader(os.Stdin, MaxBytes+1))
		if err == nil && len(data) > MaxBytes {
			err = fmt.Errorf("%w: standard input is larger than %d bytes", identity.ErrInvalid, MaxBytes)
		}
		return data, err
	}
	data, err := ReadFile(path, MaxBytes)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	return data, nil
}

package cli

import (
	"fmt"
	"io"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/keyfile"
)

// ReadKey returns the 256-bit key in a file, or on standard input for "-". what describes the file in errors.
func ReadKey(what, file string, stdin io.Reader) ([]byte, error) {
	if !durable.IsStdin(file) {
		return keyfile.Read(what, file)
	}
	if IsTerminal(stdin) {
		return nil, fmt.Errorf("%w: a terminal would show the key. Give a file, or redirect standard input",
			identity.ErrInvalid)
	}

	text, err := io.ReadAll(io.LimitReader(stdin, keyfile.MaxBytes+1))
	defer clear(text)
	if err != nil {
		return nil, fmt.Errorf("reading standard input: %w", err)
	}
	key, ok := keyfile.Decode(text)
	if !ok {
		return nil, fmt.Errorf("%w: standard input must contain %s, but has %d bytes of something else. With "+
			"\"kubectl exec\", add -i", identity.ErrInvalid, keyfile.Forms, len(text))
	}
	return key, nil
}

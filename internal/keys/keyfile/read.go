package keyfile

import (
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

// Read returns the key in a file that a user has named. what describes it in errors, which never show a key.
func Read(what, path string) ([]byte, error) {
	file, err := input.ReadFile(path, MaxBytes)
	defer clear(file)
	if _, isKey := Decode([]byte(path)); err != nil && isKey && len(path) != KeyBytes {
		return nil, fmt.Errorf("%w: cannot read %s. It takes a file name, and not the key itself",
			identity.ErrInvalid, what)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: reading %s: %w", identity.ErrInvalid, what, err)
	}

	key, ok := Decode(file)
	if !ok {
		return nil, fmt.Errorf("%w: %s %s must contain %s. Check that you have copied the whole key, and nothing else",
			identity.ErrInvalid, what, path, Forms)
	}
	return key, nil
}

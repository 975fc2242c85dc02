package hsm

import (
	"fmt"

	"countersign.io/countersign/internal/durable"
)

// maxPIN bounds the file with the PIN.
const maxPIN = 1024

// ReadPIN returns the contents of the file that pin-source names. The caller clears them.
func (u URI) ReadPIN() ([]byte, error) {
	raw, err := durable.ReadPrivateFile(u.PINSource, maxPIN)
	if err != nil {
		return nil, fmt.Errorf("%w cannot be read: pin-source: %w", ErrPIN, err)
	}
	return raw, nil
}

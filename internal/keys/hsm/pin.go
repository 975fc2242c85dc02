package hsm

import (
	"bytes"
	"fmt"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/textfile"
)

// maxPIN bounds the file with the PIN.
const maxPIN = 1024

// ReadPIN returns the PIN in the file that pin-source names. The caller clears it.
func (u URI) ReadPIN() ([]byte, error) {
	raw, err := durable.ReadPrivateFile(u.PINSource, maxPIN)
	if err != nil {
		return nil, fmt.Errorf("%w cannot be read: pin-source: %w", ErrPIN, err)
	}
	defer clear(raw)
	pin, err := pinOf(raw)
	if err != nil {
		return nil, fmt.Errorf("%w cannot be read: %s: %w", ErrPIN, u.PINSource, err)
	}
	defer clear(pin)
	if len(pin) == 0 {
		return nil, fmt.Errorf("%w is missing: %s is empty", ErrPIN, u.PINSource)
	}
	return bytes.Clone(pin), nil
}

// pinOf returns the PIN in a file. It decodes only UTF-16, whose zero bytes no tool can have put into a PIN. Any other
// byte may be a part of it, even a byte-order mark if the token was set up from the same file. There is no second
// guess, and a file that cannot be decoded is not tried, because a token locks itself after a few wrong PINs.
func pinOf(raw []byte) ([]byte, error) {
	text, err := textfile.Decode(raw)
	if err != nil {
		return nil, err
	}
	if bytes.IndexByte(raw, 0) >= 0 {
		raw = text
	}
	return bytes.TrimRight(raw, "\r\n"), nil
}

package seal

import (
	"context"
	"crypto/cipher"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"path/filepath"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/keyfile"
)

// fileKEKFormat is the first byte of a file KEK's ciphertext.
const fileKEKFormat = 1

type fileKEK struct {
	uri  string
	aead cipher.AEAD
}

// openFileKEK reads the 32-byte key at path, which may be raw, base64 or hex. If there is no file, it creates one with
// a random raw key and mode 0600. A file that others may read, or that holds anything else, is rejected. Two processes
// must not make the same key at once, so the caller holds the lock of the directory. A crash leaves either no key or a
// whole one.
func openFileKEK(ctx context.Context, path string, mustExist bool) (KEK, error) {
	abs, err := filepath.Abs(path)
	if err != nil {
		return nil, fmt.Errorf("opening key file %q: %w", path, err)
	}
	file, err := durable.ReadPrivateFile(abs, keyfile.MaxBytes)
	if errors.Is(err, fs.ErrNotExist) && !mustExist {
		file = make([]byte, keyBytes)
		rand.Read(file)
		err = dryrun.WriteFile(ctx, abs, file, 0o600)
	}
	defer clear(file)
	if err != nil && !errors.Is(err, durable.ErrTooLarge) {
		return nil, err // it names the file
	}

	key, ok := keyfile.Decode(file)
	defer clear(key)
	if !ok {
		return nil, fmt.Errorf("the key file %s must contain %s. Restore it from your copy. If the key has never "+
			"been used, you can generate one with \"head -c %d /dev/urandom\"", abs, keyfile.Forms, keyBytes)
	}
	aead, err := newAEAD(key)
	if err != nil {
		return nil, fmt.Errorf("opening key file %s: %w", abs, err)
	}
	return &fileKEK{uri: (&url.URL{Scheme: "file", Path: abs}).String(), aead: aead}, nil
}

// NewKEK returns a key that is held in memory, under a URI of the caller's choice. Its ciphertexts are those of a key
// file with the same 32 bytes. It does not retain key.
func NewKEK(uri string, key []byte) (KEK, error) {
	aead, err := newAEAD(key)
	if err != nil {
		return nil, fmt.Errorf("opening %s: %w", uri, err)
	}
	return &fileKEK{uri: uri, aead: aead}, nil
}

// URI is file://PATH for a key from a file.
func (k *fileKEK) URI() string { return k.uri }

// Wrap implements KEK.
func (k *fileKEK) Wrap(_ context.Context, plaintext, ad []byte) ([]byte, error) {
	header := []byte{fileKEKFormat}
	return k.aead.Seal(header, nil, plaintext, bind(header, ad)), nil
}

// Unwrap implements KEK.
func (k *fileKEK) Unwrap(_ context.Context, ciphertext, ad []byte) ([]byte, error) {
	if len(ciphertext) == 0 || ciphertext[0] != fileKEKFormat {
		return nil, fmt.Errorf("decrypting with %s: unknown format: %w", k.uri, ErrOpen)
	}
	plain, err := k.aead.Open(nil, nil, ciphertext[1:], bind(ciphertext[:1], ad))
	if err != nil {
		return nil, fmt.Errorf("decrypting with %s: %w", k.uri, ErrOpen)
	}
	return plain, nil
}

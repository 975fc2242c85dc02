package seal

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/store/seal/lostkey"
)

const (
	keyringFileFormat = 1
	maxKeyringFile    = 64 << 10
)

// keyringFile is the keyring's format on disk. KEK is used only in the error for a wrong key, so a key file that has
// moved still works.
type keyringFile struct {
	Format      int    `json:"format"`
	TrustDomain string `json:"trust_domain"`
	KEK         string `json:"kek"`
	Wrapped     []byte `json:"wrapped"`
}

func keyringAD(td spiffeid.TrustDomain) []byte {
	return []byte("countersign/1|" + td.Name() + "|keyring")
}

// SaveKeyring writes the keyring to path (mode 0600), wrapped under kek and bound to the trust domain, after checking
// that kek can unwrap it. A crash leaves the old file or the new one.
func SaveKeyring(ctx context.Context, path string, kek KEK, td spiffeid.TrustDomain, k *Keyring) error {
	plain := k.Plain()
	defer clear(plain)
	wrapped, err := WrapChecked(ctx, kek, plain, keyringAD(td))
	if err != nil {
		return fmt.Errorf("cannot encrypt the keyring %s with %s: %w", path, kek.URI(), err)
	}
	data, err := json.Marshal(keyringFile{
		Format: keyringFileFormat, TrustDomain: td.Name(), KEK: kek.URI(), Wrapped: wrapped,
	})
	if err != nil {
		return fmt.Errorf("saving keyring %s: %w", path, err)
	}
	if err := durable.WriteFile(path, append(data, '\n'), 0o600); err != nil {
		return fmt.Errorf("saving keyring %s: %w", path, err)
	}
	return nil
}

// SavedUnder returns the URI of the key under which the keyring at path was saved, for messages. It is empty if the
// file cannot be read.
func SavedUnder(path string) string {
	data, err := durable.ReadPrivateFile(path, maxKeyringFile)
	if err != nil {
		return ""
	}
	f, err := parseKeyringFile(data)
	if err != nil {
		return ""
	}
	return f.KEK
}

// LoadKeyring reads a file that SaveKeyring wrote. It tries kek and then each of old, and returns the key that worked.
// If that is not kek, the caller should save the keyring again. The error wraps fs.ErrNotExist if there is no file, and
// ErrOpen if no key fits. It also includes the error of each key that is unreachable (service down, token absent), and
// wraps ErrAway if that may be transient.
func LoadKeyring(ctx context.Context, path string, kek KEK, td spiffeid.TrustDomain,
	old ...KEK) (*Keyring, KEK, error) {
	data, err := durable.ReadPrivateFile(path, maxKeyringFile)
	if err != nil {
		return nil, nil, fmt.Errorf("loading keyring %s: %w", path, err)
	}
	f, err := parseKeyringFile(data)
	if err != nil {
		return nil, nil, fmt.Errorf("loading keyring %s: %w", path, err)
	}
	if f.TrustDomain != td.Name() {
		return nil, nil, fmt.Errorf(
			"the keyring %s belongs to trust domain %q, not %q. Correct trust_domain, or use another data directory",
			path, f.TrustDomain, td.Name())
	}
	var errs []error
	for _, by := range append([]KEK{kek}, old...) {
		plain, err := by.Unwrap(ctx, f.Wrapped, keyringAD(td))
		if err != nil {
			errs = append(errs, fmt.Errorf("tried %s: %w", by.URI(), err))
			continue
		}
		k, err := ParseKeyring(plain)
		clear(plain)
		if err != nil {
			return nil, nil, fmt.Errorf("loading keyring %s: %w", path, err)
		}
		return k, by, nil
	}
	all := errors.Join(errs...)
	advice := "Do not change the data directory. The member can start as soon as the key is usable again"
	if (errors.Is(all, ErrOpen) || errors.Is(all, hsm.ErrNoKey)) && !errors.Is(all, ErrAway) &&
		!errors.Is(all, ErrDenied) {
		advice = "Restore the original key, or add it to seal.old_keys. " + lostkey.Advice
	}
	return nil, nil, fmt.Errorf("cannot decrypt the keyring %s, which was encrypted with %s (%w). %s",
		path, f.KEK, all, advice)
}

func parseKeyringFile(data []byte) (*keyringFile, error) {
	if err := durable.Newer(data, keyringFileFormat); err != nil {
		return nil, err
	}
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	const advice = "If the other members have a quorum, remove this member and join it again with a new data " +
		"directory (docs/operate/rebuild.md)"
	var f keyringFile
	if err := d.Decode(&f); err != nil {
		return nil, fmt.Errorf("the keyring file is truncated or damaged (invalid JSON: %w). %s", err, advice)
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return nil, errors.New("the keyring file is damaged (unexpected data after the JSON object). " + advice)
	}
	if f.Format != keyringFileFormat {
		return nil, fmt.Errorf("the keyring file is damaged (format %d, expected %d). %s",
			f.Format, keyringFileFormat, advice)
	}
	return &f, nil
}

package public

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/acme/autocert"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// certFiles is a certificate in files, read again when they change.
type certFiles struct {
	cert, key string

	mu      sync.Mutex
	loaded  *tls.Certificate // nil before the first
	stamp   [2]fileStamp     // of what was tried last
	checked time.Time
}

type fileStamp struct {
	size int64
	mod  time.Time
}

// reloadInterval is how long changed files may go unseen.
const reloadInterval = 2 * time.Second

// load returns the newest good certificate; with an error, the one before.
func (f *certFiles) load(now time.Time) (*tls.Certificate, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.loaded != nil && now.Sub(f.checked) < reloadInterval {
		return f.loaded, nil
	}
	f.checked = now
	var stamp [2]fileStamp
	for i, path := range []string{f.cert, f.key} {
		info, err := os.Stat(path)
		if err != nil {
			return f.loaded, err
		}
		stamp[i] = fileStamp{info.Size(), info.ModTime()}
	}
	if f.loaded != nil && stamp == f.stamp {
		return f.loaded, nil
	}
	var pem [2][]byte
	for i, path := range []string{f.cert, f.key} {
		var err error
		if pem[i], err = input.ReadFile(path, input.MaxBytes); err != nil {
			return f.loaded, err
		}
	}
	f.stamp = stamp
	c, err := certfile.KeyPair(pem[0], pem[1])
	clear(pem[1])
	if err != nil {
		return f.loaded, fmt.Errorf("%s and %s: %w", f.cert, f.key, err)
	}
	f.loaded = &c
	return f.loaded, nil
}

// readEABKey reads the key of an external account. RFC 8555 (section 7.3.4) asks CAs to hand it out in base64url, and
// some use plain base64 or add padding.
func readEABKey(path string) ([]byte, error) {
	raw, err := durable.ReadPrivateFile(path, 4<<10)
	if err != nil {
		return nil, err
	}
	defer clear(raw)
	value, err := textfile.Value(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	text := strings.NewReplacer("+", "-", "/", "_", "=", "").Replace(string(value))
	key, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || len(key) == 0 {
		return nil, fmt.Errorf("%s does not contain a base64 key. The file must contain only the HMAC key that the "+
			"ACME CA gave you", path)
	}
	return key, nil
}

// acmeFiles is the ACME client's cache, in a folder that only the member can read.
type acmeFiles string

// Get reads a cache entry.
func (d acmeFiles) Get(_ context.Context, key string) ([]byte, error) {
	raw, err := durable.ReadPrivateFile(d.file(key), input.MaxBytes)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, autocert.ErrCacheMiss
	}
	return raw, err
}

// Put writes a cache entry atomically, with mode 0600.
func (d acmeFiles) Put(_ context.Context, key string, data []byte) error {
	if err := durable.PrivateDir(string(d)); err != nil {
		return err
	}
	return durable.WriteFile(d.file(key), data, 0o600)
}

// Delete removes a cache entry.
func (d acmeFiles) Delete(_ context.Context, key string) error {
	if err := os.Remove(d.file(key)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// file returns a path inside the folder for any key: host names come from the network.
func (d acmeFiles) file(key string) string { return filepath.Join(string(d), url.QueryEscape(key)) }

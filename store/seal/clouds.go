//go:build aws || gcp || azure

package seal

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"time"

	wrapping "github.com/hashicorp/go-kms-wrapping/v2"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/internal/durable/dryrun"
	_ "countersign.io/countersign/internal/keys/cloudguard" // keeps tests away from the real clouds
)

// cloudTime limits one call to a cloud, with its SDK's retries. Azure's takes 100 s to give up on a metadata service.
const cloudTime = 2 * time.Minute

// cloudWrapper is the part of wrapping.Wrapper that a key needs.
type cloudWrapper interface {
	SetConfig(context.Context, ...wrapping.Option) (*wrapping.WrapperConfig, error)
	Encrypt(context.Context, []byte, ...wrapping.Option) (*wrapping.BlobInfo, error)
	Decrypt(context.Context, *wrapping.BlobInfo, ...wrapping.Option) ([]byte, error)
}

// cloudKEK is a key of a cloud's KMS. go-kms-wrapping draws a key for each message, encrypts by AES-256-GCM under it,
// here, with ad authenticated, and has the KMS encrypt that key: the KMS sees neither plaintext nor ad.
type cloudKEK struct {
	uri     string
	wrapper cloudWrapper
	denied  func(error) bool // reports whether an error means permission denied
	busy    func(error) bool // reports whether an error is transient
}

// openCloud configures the wrapper, which asks its KMS about the key. The clouds' usual environment variables and
// machine credentials apply; only the URI selects the key.
func openCloud(ctx context.Context, uri string, w cloudWrapper, denied, busy func(error) bool,
	config map[string]string, more ...wrapping.Option) (KEK, error) {
	if dryrun.Active(ctx) {
		return untriedKEK(uri), nil
	}
	k := &cloudKEK{uri, w, denied, busy}
	ctx, cancel := context.WithTimeout(ctx, cloudTime)
	defer cancel()
	done := make(chan error, 1)
	go func() { // a wrapper may ignore the context here
		_, err := w.SetConfig(ctx, append(more, wrapping.WithConfigMap(config))...)
		done <- err
	}()
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = ctx.Err()
	}
	switch {
	case k.isAway(err):
		return nil, fmt.Errorf("opening %s: %w: %w", uri, ErrAway, err)
	case err != nil:
		if denied(err) {
			err = &classified{err, ErrDenied}
		}
		return nil, fmt.Errorf("cannot access the key %s (%w). Check the key's name and the member's permissions "+
			"(see docs/operate/sealing.md)",
			uri, err)
	}
	return k, nil
}

// isAway reports whether the KMS is unreachable or temporarily unavailable.
func (k *cloudKEK) isAway(err error) bool {
	var untrusted *tls.CertificateVerificationError
	var network net.Error
	switch {
	case err == nil, errors.As(err, &untrusted):
		return false
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled), errors.As(err, &network):
		return true
	}
	return k.busy(err)
}

// URI names the key.
func (k *cloudKEK) URI() string { return k.uri }

// Close releases the connection of a client that would otherwise keep it open.
func (k *cloudKEK) Close() error {
	if client, ok := k.wrapper.(io.Closer); ok {
		return client.Close()
	}
	return nil
}

// Wrap implements KEK.
func (k *cloudKEK) Wrap(ctx context.Context, plaintext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	ctx, cancel := context.WithTimeout(ctx, cloudTime)
	defer cancel()
	blob, err := k.wrapper.Encrypt(ctx, plaintext, wrapping.WithAad(ad))
	if k.isAway(err) {
		return nil, fmt.Errorf("encrypting with %s: %w: %w", k.uri, ErrAway, err)
	}
	if err != nil {
		return nil, fmt.Errorf("encrypting with %s: %w", k.uri, err)
	}
	out, err := proto.Marshal(blob)
	if err != nil {
		return nil, fmt.Errorf("encrypting with %s: %w", k.uri, err)
	}
	return out, nil
}

// Unwrap implements KEK. The clouds report a bad ciphertext in different ways, so every unclassified error wraps
// ErrOpen and quotes the cloud's message.
func (k *cloudKEK) Unwrap(ctx context.Context, ciphertext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	blob := &wrapping.BlobInfo{}
	if err := proto.Unmarshal(ciphertext, blob); err != nil || blob.KeyInfo == nil ||
		len(blob.KeyInfo.WrappedKey) == 0 {
		return nil, fmt.Errorf("decrypting with %s: the stored data was not encrypted by a cloud KMS: %w",
			k.uri, ErrOpen)
	}
	ctx, cancel := context.WithTimeout(ctx, cloudTime)
	defer cancel()
	plain, err := k.wrapper.Decrypt(ctx, blob, wrapping.WithAad(ad))
	if err != nil && k.denied(err) {
		return nil, fmt.Errorf("decrypting with %s: %w: %w", k.uri, ErrDenied, err)
	}
	if k.isAway(err) {
		return nil, fmt.Errorf("decrypting with %s: %w: %w", k.uri, ErrAway, err)
	}
	if err != nil {
		return nil, fmt.Errorf("decrypting with %s: %w: %w", k.uri, ErrOpen, err)
	}
	return plain, nil
}

// splitURI parses NAME?a=b, and refuses attributes that are not in allowed.
func splitURI(rest string, allowed ...string) (name string, attrs map[string]string, err error) {
	u, err := url.Parse("x:" + rest)
	if err != nil || u.Fragment != "" || u.Host != "" || u.User != nil {
		return "", nil, fmt.Errorf("the URI is malformed")
	}
	name = u.Opaque
	name = cmp.Or(name, u.Path)
	if name, err = url.PathUnescape(name); err != nil || name == "" {
		return "", nil, fmt.Errorf("the URI does not specify a key")
	}
	attrs = map[string]string{}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return "", nil, fmt.Errorf("the URI is malformed")
	}
	for k, v := range query {
		known := false
		for _, a := range allowed {
			known = known || a == k
		}
		if !known || len(v) != 1 {
			return "", nil, fmt.Errorf("cannot use the URI parameter %q, because it is unknown or repeated "+
				"(allowed: %v)", k, allowed)
		}
		attrs[k] = v[0]
	}
	return name, attrs, nil
}

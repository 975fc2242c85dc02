// Package bucket stores files atomically in an S3-compatible bucket. It provides neither secrecy nor integrity, and
// does not trust the service: a reader must authenticate the content itself.
package bucket

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

const (
	// partBytes is how much is sent or asked for at once, and held in memory. An upload may have 10,000 parts: 156 GiB.
	partBytes = 16 << 20
	// maxNames limits a listing. A prefix with more objects is not dedicated to backups.
	maxNames = 100_000
	pageSize = 1000
	// idleTimeout is how long a connection may be idle.
	idleTimeout = 2 * time.Minute
	tries       = 3
	// keyAge is how long credentials are used until they are read again: those of a mounted Secret change.
	keyAge = 30 * time.Second
	// deadAfter is the age at which an unfinished upload counts as abandoned. A younger one may be in progress, because
	// another cluster's members may have the same names.
	deadAfter = 2 * time.Hour
	// maxReason limits how much of a server's error message is shown.
	maxReason = 300
)

// Config locates the files.
type Config struct {
	Endpoint string // http(s)://host[:port]
	Region   string
	Name     string         // of the bucket
	Prefix   string         // of all names; empty, or it ends in "/"
	Roots    *x509.CertPool // verify the endpoint; nil: the system's roots
	// Key returns the credentials. It is called periodically.
	Key func() (Key, error)
}

// Bucket holds files below a prefix.
type Bucket struct {
	cfg  Config
	core calls
	part int
}

// New checks the configuration. It does not connect.
func New(c Config) (*Bucket, error) {
	u, err := url.Parse(c.Endpoint)
	if err != nil || u.Host == "" {
		return nil, fmt.Errorf("%w: the endpoint of bucket %s is not a valid URL", identity.ErrInvalid, c.Name)
	}
	dial := &net.Dialer{Timeout: 10 * time.Second, KeepAlive: 30 * time.Second}
	transport := &http.Transport{
		Proxy: http.ProxyFromEnvironment,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial.DialContext(ctx, network, address)
			if err != nil {
				return nil, err
			}
			return idleConn{conn}, nil
		},
		TLSClientConfig:       &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: c.Roots},
		TLSHandshakeTimeout:   10 * time.Second,
		ResponseHeaderTimeout: idleTimeout, IdleConnTimeout: 30 * time.Second, MaxIdleConnsPerHost: 2,
		DisableCompression: true,
	}
	return newOver(transport, u, c)
}

func newOver(transport http.RoundTripper, u *url.URL, c Config) (*Bucket, error) {
	creds := credentials.New(&keyProvider{key: c.Key})
	core, err := minio.NewCore(u.Host, &minio.Options{
		Creds: creds, Secure: u.Scheme == "https", Region: c.Region, MaxRetries: tries,
		Transport: listingTransport{limitedTransport{regionalTransport{transport, c.Region, creds}}},
	})
	if err != nil {
		return nil, fmt.Errorf("%w: bucket %s at %s: %v", identity.ErrInvalid, c.Name, c.Endpoint, err)
	}
	// minio-go would choose Amazon's dual-stack hosts, which a VPC endpoint for IPv4 does not cover.
	core.SetS3EnableDualstack(strings.Contains(u.Host, ".dualstack."))
	return &Bucket{cfg: c, core: callsOf(core), part: partBytes}, nil
}

// idleConn is a connection with an idle timeout.
type idleConn struct{ net.Conn }

func (c idleConn) Read(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(idleTimeout))
	return c.Conn.Read(p)
}

// Write also extends the deadline of a pending Read, because the response follows the request's last byte.
func (c idleConn) Write(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(idleTimeout))
	return c.Conn.Write(p)
}

// limitedTransport truncates responses that are longer than any that this package requests.
type limitedTransport struct{ http.RoundTripper }

func (s limitedTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := s.RoundTripper.RoundTrip(r)
	if err == nil {
		res.Body = struct {
			io.Reader
			io.Closer
		}{io.LimitReader(res.Body, partBytes+1), res.Body}
	}
	return res, err
}

// listingTransport rejects a successful answer to a listing that is no listing. The library takes any XML for an empty
// bucket, also the page that a proxy serves during an outage, and a new member would then create a second CA.
type listingTransport struct{ http.RoundTripper }

func (s listingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := s.RoundTripper.RoundTrip(r)
	if err != nil || res.StatusCode != http.StatusOK || !r.URL.Query().Has("list-type") {
		return res, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		return nil, err
	}

	// Either element will do, so that a service which imitates S3 only roughly keeps working.
	if !bytes.Contains(body, []byte("ListBucketResult")) && !bytes.Contains(body, []byte("IsTruncated")) {
		return nil, errors.New("the answer is not an S3 listing. Check the endpoint, and any proxy in front of it")
	}
	res.Body = io.NopCloser(bytes.NewReader(body))
	return res, nil
}

// List returns the names of the files directly under the prefix, and those of longer prefixes, which end in "/".
func (b *Bucket) List(ctx context.Context) ([]string, error) {
	var out []string
	n := 0
	for o := range b.core.ListObjectsIter(ctx, b.cfg.Name, minio.ListObjectsOptions{Prefix: b.cfg.Prefix}) {
		if o.Err != nil {
			return nil, b.wrapError("listing "+b.path(""), o.Err)
		}
		if n++; n > maxNames {
			return nil, fmt.Errorf("%w: %s has more than %d objects. Use a bucket prefix that contains only backups",
				identity.ErrExhausted, b.path(""), maxNames)
		}
		if name, ok := strings.CutPrefix(o.Key, b.cfg.Prefix); ok && name != "" {
			out = append(out, name)
		}
	}
	return out, ctx.Err() // the listing ends early if ctx ends
}

// Remove deletes a file. A missing file is not an error.
func (b *Bucket) Remove(ctx context.Context, name string) error {
	return b.wrapError("removing "+b.path(name),
		b.core.RemoveObject(ctx, b.cfg.Name, b.cfg.Prefix+name, minio.RemoveObjectOptions{}))
}

// Tidy aborts the uploads that a crash left unfinished, for the names that ours accepts. Such uploads are invisible but
// billed.
func (b *Bucket) Tidy(ctx context.Context, ours func(name string) bool) error {
	var page minio.ListMultipartUploadsResult
	for range maxNames / pageSize {
		var err error
		page, err = b.core.ListMultipartUploads(ctx, b.cfg.Name, b.cfg.Prefix, page.NextKeyMarker,
			page.NextUploadIDMarker, "", pageSize)
		if err != nil {
			return b.wrapError("looking for unfinished uploads in "+b.path(""), err)
		}
		for _, u := range page.Uploads {
			name, ok := strings.CutPrefix(u.Key, b.cfg.Prefix)
			if !ok || !ours(name) || time.Since(u.Initiated) <= deadAfter {
				continue
			}
			err := b.core.AbortMultipartUpload(ctx, b.cfg.Name, u.Key, u.UploadID)
			if err != nil && minio.ToErrorResponse(err).Code != minio.NoSuchUpload { // a lifecycle rule came first
				return b.wrapError("aborting an unfinished upload of "+b.path(name), err)
			}
		}
		if !page.IsTruncated {
			return nil
		}
	}
	return fmt.Errorf("%w: %s has too many unfinished uploads. Use a bucket prefix that contains only backups",
		identity.ErrExhausted, b.path(""))
}

func (b *Bucket) path(name string) string { return "s3://" + b.cfg.Name + "/" + b.cfg.Prefix + name }

// wrapError wraps an error, and includes the server's message in sanitised form.
func (b *Bucket) wrapError(doing string, err error) error {
	if err == nil {
		return nil
	}
	var refused minio.ErrorResponse
	if !errors.As(err, &refused) {
		var u *url.Error
		if errors.As(err, &u) {
			err = u.Err // without the URL
		}
		if errors.Is(err, identity.ErrInvalid) { // the credentials
			return fmt.Errorf("%s: %w", doing, err)
		}
		return fmt.Errorf("%w: %s at %s: %w", identity.ErrUnavailable, doing, b.cfg.Endpoint, err)
	}
	kind, advice := identity.ErrUnavailable, ""
	switch refused.Code {
	case minio.NoSuchKey, "NotFound":
		return fmt.Errorf("%w: %s: %w", identity.ErrNotFound, doing, fs.ErrNotExist)
	// InvalidObjectState: the object is archived, so retrying does not help
	case minio.NoSuchBucket, "InvalidObjectState":
		kind = identity.ErrPrecondition
		// The library also gives this code to a 404 without the XML of S3, which a proxy may send during an outage.
		if refused.Code == minio.NoSuchBucket && refused.XMLName.Local != "" {
			kind = ErrNoBucket
		}
	case minio.AccessDenied, "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken":
		kind, advice = identity.ErrDenied, " (check the credentials and their permissions on the bucket)"
	case "PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException":
		advice = " (check region= in the bucket's URL)"
		if refused.Region != "" {
			advice = " (set region=" + sanitise(refused.Region) + " in the bucket's URL)"
		}
	case "RequestTimeTooSkewed":
		advice = " (check this machine's clock)"
	}
	return fmt.Errorf("%w: %s: %s answers %s: %s%s",
		kind, doing, b.cfg.Endpoint, sanitise(refused.Code), sanitise(refused.Error()), advice)
}

// ErrNoBucket is wrapped by an error if the service itself has answered that the bucket does not exist.
var ErrNoBucket = fmt.Errorf("%w", identity.ErrPrecondition)

func sanitise(s string) string {
	return identity.Printable(prose.Truncate(s, maxReason))
}

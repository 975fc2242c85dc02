package bucket

import (
	"bytes"
	"context"
	"crypto/fips140"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"time"

	"github.com/minio/minio-go/v7"

	"countersign.io/countersign/identity"
)

// abortTime is how long aborting an upload may take.
const abortTime = 3 * time.Second

// Upload is a file that becomes visible when Commit succeeds.
type Upload struct {
	ctx     context.Context
	b       *Bucket
	name    string
	replace bool
	buf     []byte // what is not sent yet
	size    int64
	digest  hash.Hash // of all that was written
	id      string    // of the multipart upload; empty: none was started
	parts   []minio.CompletePart
	done    bool
}

// Create begins a file. Unless replace is set, one of that name is refused with identity.ErrExists.
func (b *Bucket) Create(ctx context.Context, name string, replace bool) (*Upload, error) {
	if !replace {
		// Use a listing, because its refusal has a reason. The response to a HEAD request has no body for one.
		for o := range b.core.ListObjectsIter(ctx, b.cfg.Name,
			minio.ListObjectsOptions{Prefix: b.cfg.Prefix + name, MaxKeys: 1}) {
			if o.Err != nil {
				return nil, b.wrapError("writing "+b.path(name), o.Err)
			}
			if o.Key == b.cfg.Prefix+name {
				return nil, fmt.Errorf("%w: %s. Choose another name, or use --force to replace it",
					identity.ErrExists, b.path(name))
			}
			break // an exact match sorts first
		}
	}
	return &Upload{ctx: ctx, b: b, name: name, replace: replace, digest: sha256.New()}, nil
}

// PutJSON creates or replaces a small JSON document, which HTTP caches may keep for maxAge.
func (b *Bucket) PutJSON(ctx context.Context, name string, data []byte, maxAge time.Duration) error {
	_, err := b.core.PutObject(ctx, b.cfg.Name, b.cfg.Prefix+name, bytes.NewReader(data), int64(len(data)),
		sumOf(data), "", minio.PutObjectOptions{
			ContentType: "application/json", CacheControl: fmt.Sprintf("max-age=%d", maxAge/time.Second),
		})
	return b.wrapError("writing "+b.path(name), err)
}

// Write buffers p, and uploads a part whenever more than one part is buffered.
func (u *Upload) Write(p []byte) (n int, err error) {
	for n < len(p) {
		if len(u.buf) == u.b.part {
			if err := u.send(); err != nil {
				return n, err
			}
		}
		m := min(len(p)-n, u.b.part-len(u.buf))
		u.buf = append(u.buf, p[n:n+m]...)
		u.digest.Write(p[n : n+m])
		n += m
		u.size += int64(m)
	}
	return n, nil
}

func sumOf(b []byte) string {
	// MD5 is the protocol's check for damage in transit. The content is authenticated separately.
	var sum [md5.Size]byte
	fips140.WithoutEnforcement(func() { sum = md5.Sum(b) })
	return base64.StdEncoding.EncodeToString(sum[:])
}

func (u *Upload) send() error {
	key := u.b.cfg.Prefix + u.name
	if u.id == "" {
		id, err := u.b.core.NewMultipartUpload(u.ctx, u.b.cfg.Name, key, minio.PutObjectOptions{})
		if err != nil {
			return u.b.wrapError("writing "+u.b.path(u.name), err)
		}
		u.id = id
	}
	n := len(u.parts) + 1
	part, err := u.b.core.PutObjectPart(u.ctx, u.b.cfg.Name, key, u.id, n, bytes.NewReader(u.buf), int64(len(u.buf)),
		minio.PutObjectPartOptions{Md5Base64: sumOf(u.buf)})
	if err != nil {
		return u.b.wrapError("writing "+u.b.path(u.name), err)
	}
	u.parts = append(u.parts, minio.CompletePart{PartNumber: n, ETag: part.ETag})
	u.buf = u.buf[:0]
	return nil
}

// Commit completes the upload. If the response is lost, it checks whether the bucket has the file.
func (u *Upload) Commit() error {
	key := u.b.cfg.Prefix + u.name
	var err error
	if u.id == "" {
		_, err = u.b.core.PutObject(u.ctx, u.b.cfg.Name, key, bytes.NewReader(u.buf), u.size, sumOf(u.buf), "",
			minio.PutObjectOptions{})
	} else {
		if err := u.send(); err != nil {
			return err
		}
		_, err = u.b.core.CompleteMultipartUpload(u.ctx, u.b.cfg.Name, key, u.id, u.parts, minio.PutObjectOptions{})
	}
	if err == nil {
		u.done = true
		return u.checkStored()
	}
	// The file may be ours if none existed before (no replace), or if the server no longer knows the upload.
	if (!u.replace || minio.ToErrorResponse(err).Code == minio.NoSuchUpload) && u.readsBack() {
		u.done = true
		return nil
	}
	return u.b.wrapError("writing "+u.b.path(u.name), err)
}

// checkStored catches a service that reports success without having the whole file. Credentials that may only write
// cannot check that, and are no error.
func (u *Upload) checkStored() error {
	there, err := u.b.Open(u.ctx, u.name)
	if errors.Is(err, fs.ErrNotExist) || err == nil && there.size != u.size {
		return fmt.Errorf("%w: the upload of %s to %s was reported as successful, but the object is missing or does "+
			"not have the expected %d bytes. Check the storage service and any proxy in front of it",
			identity.ErrUnavailable, u.b.path(u.name), u.b.cfg.Endpoint, u.size)
	}
	return nil
}

// readsBack reports whether the bucket has what was written. An older file may have the same size, and an ETag is no
// digest in an encrypted bucket.
func (u *Upload) readsBack() bool {
	there, err := u.b.Open(u.ctx, u.name)
	if err != nil || there.size != u.size {
		return false
	}
	defer there.Close()
	digest := sha256.New()
	_, err = io.Copy(digest, there)
	return err == nil && bytes.Equal(digest.Sum(nil), u.digest.Sum(nil))
}

// Abort gives up an unfinished file; after Commit has returned nil it does nothing.
func (u *Upload) Abort() {
	if u.done || u.id == "" {
		return
	}
	u.done = true
	ctx, cancel := context.WithTimeout(context.WithoutCancel(u.ctx), abortTime)
	defer cancel()
	_ = u.b.core.AbortMultipartUpload(ctx, u.b.cfg.Name, u.b.cfg.Prefix+u.name, u.id) // or else Tidy will
}

package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/minio/minio-go/v7"

	"countersign.io/countersign/identity"
)

// firstBytes is the size of the first request. It is enough for a reader that wants only the header.
const firstBytes = 64 << 10

// errHungUp differs from io.ErrUnexpectedEOF, which would mark the file as damaged, so that an older backup would be
// chosen as the newest.
var errHungUp = errors.New("the S3 server's response is truncated")

// Object is a seekable file. It is read in ranges, and an interrupted range is resumed.
type Object struct {
	ctx  context.Context
	b    *Bucket
	name string
	etag string
	size int64
	off  int64
	body io.ReadCloser
	end  int64 // of the part
	bad  int   // consecutive requests that returned no data
}

// Open finds a file. Its error wraps fs.ErrNotExist if there is none. If the file is replaced later, reads fail.
func (b *Bucket) Open(ctx context.Context, name string) (*Object, error) {
	info, err := b.core.StatObject(ctx, b.cfg.Name, b.cfg.Prefix+name, minio.StatObjectOptions{})
	if err != nil {
		return nil, b.wrapError("opening "+b.path(name), err)
	}
	return &Object{ctx: ctx, b: b, name: name, etag: info.ETag, size: info.Size}, nil
}

// Read implements io.Reader.
func (o *Object) Read(p []byte) (int, error) {
	for {
		if o.off >= o.size {
			return 0, io.EOF
		}
		if len(p) == 0 {
			return 0, nil
		}
		err := o.requestRange()
		if err == nil {
			var n int
			n, err = o.body.Read(p[:min(int64(len(p)), o.end-o.off)])
			if n > 0 {
				o.off += int64(n)
				o.bad = 0
				if o.off >= o.end {
					o.Close()
				}
				return n, nil
			}
			if err == nil {
				continue
			}
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			err = errHungUp
		}
		o.Close()
		if o.bad++; o.bad >= tries || o.ctx.Err() != nil || errors.Is(err, identity.ErrInvalid) {
			return 0, o.b.wrapError("reading "+o.b.path(o.name), err)
		}
	}
}

// requestRange requests the next range, unless one is being read.
func (o *Object) requestRange() error {
	if o.body != nil {
		return nil
	}
	length := int64(o.b.part)
	if o.off == 0 {
		length = min(length, firstBytes)
	}
	end := min(o.off+length, o.size)
	var opts minio.GetObjectOptions
	if err := opts.SetRange(o.off, end-1); err != nil {
		return err
	}
	if o.etag != "" {
		if err := opts.SetMatchETag(o.etag); err != nil {
			return err
		}
	}
	body, _, header, err := o.b.core.GetObject(o.ctx, o.b.cfg.Name, o.b.cfg.Prefix+o.name, opts)
	if err != nil {
		return err
	}
	if header.Get("Content-Range") == "" && o.off > 0 {
		return errors.Join(fmt.Errorf("%w: the S3 server does not support range requests. Download the backup, and "+
			"use the local file",
			identity.ErrInvalid), body.Close())
	}
	o.body, o.end = body, end
	return nil
}

// Seek implements io.Seeker.
func (o *Object) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		offset += o.off
	case io.SeekEnd:
		offset += o.size
	}
	if offset < 0 {
		return 0, fmt.Errorf("%w: cannot seek to a negative offset in %s. This is a bug in the calling program",
			identity.ErrInvalid, o.b.path(o.name))
	}
	if offset != o.off {
		o.Close()
	}
	o.off = offset
	return offset, nil
}

// Close releases the connection. A later Read opens a new one.
func (o *Object) Close() error {
	if o.body == nil {
		return nil
	}
	err := o.body.Close()
	o.body = nil
	return err
}

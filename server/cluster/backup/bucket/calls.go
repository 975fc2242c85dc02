package bucket

import (
	"context"
	"io"
	"iter"
	"net/http"

	"github.com/minio/minio-go/v7"
)

// calls are the methods of minio.Core that this package uses. In a program with templates, the linker keeps every
// exported method of each type that reflection can reach. A field of type *minio.Core would link the whole S3 API.
type calls struct {
	ListObjectsIter func(ctx context.Context, bucket string, o minio.ListObjectsOptions) iter.Seq[minio.ObjectInfo]
	StatObject      func(ctx context.Context, bucket, key string, o minio.StatObjectOptions) (minio.ObjectInfo, error)
	RemoveObject    func(ctx context.Context, bucket, key string, o minio.RemoveObjectOptions) error
	GetObject       func(ctx context.Context, bucket, key string,
		o minio.GetObjectOptions) (io.ReadCloser, minio.ObjectInfo, http.Header, error)
	PutObject func(ctx context.Context, bucket, key string, data io.Reader, size int64, md5, sha256 string,
		o minio.PutObjectOptions) (minio.UploadInfo, error)

	NewMultipartUpload func(ctx context.Context, bucket, key string, o minio.PutObjectOptions) (string, error)
	PutObjectPart      func(ctx context.Context, bucket, key, upload string, part int, data io.Reader, size int64,
		o minio.PutObjectPartOptions) (minio.ObjectPart, error)
	CompleteMultipartUpload func(ctx context.Context, bucket, key, upload string, parts []minio.CompletePart,
		o minio.PutObjectOptions) (minio.UploadInfo, error)
	AbortMultipartUpload func(ctx context.Context, bucket, key, upload string) error
	ListMultipartUploads func(ctx context.Context, bucket, prefix, afterKey, afterUpload, delimiter string,
		most int) (minio.ListMultipartUploadsResult, error)
}

func callsOf(c *minio.Core) calls {
	return calls{
		ListObjectsIter: c.ListObjectsIter, StatObject: c.StatObject, RemoveObject: c.RemoveObject,
		GetObject: c.GetObject, PutObject: c.PutObject, NewMultipartUpload: c.NewMultipartUpload,
		PutObjectPart: c.PutObjectPart, CompleteMultipartUpload: c.CompleteMultipartUpload,
		AbortMultipartUpload: c.AbortMultipartUpload, ListMultipartUploads: c.ListMultipartUploads,
	}
}

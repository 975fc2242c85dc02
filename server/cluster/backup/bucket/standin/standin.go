// Package standin is a small server that speaks as much of S3 as backups need, for tests. It has one bucket, verifies
// no signatures, and injects faults on request. It follows the pages of Amazon's S3 API Reference that its functions
// name. Unlike S3, it takes parts of less than 5 MiB, and has one upload for each key.
package standin

import (
	"bytes"
	"crypto/md5"
	"encoding/base64"
	"encoding/pem"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// Name is the bucket's name.
const Name = "backups"

// ID is the access key ID that the server accepts, with any secret.
const ID = "AKIDSTANDIN"

// Server is a bucket in memory.
type Server struct {
	URL    string
	CAFile string
	// Fault is called before each request. If it returns an error code, that is the response. "lost" serves the request
	// and drops the response, "cut" truncates the response, and "bare" sends only its header. "dropped" reports
	// success and does nothing.
	Fault func(*http.Request) string
	// Begun is when all uploads were begun; zero: long ago.
	Begun time.Time

	mu      sync.Mutex
	objects map[string][]byte
	uploads map[string]map[int][]byte // by key
}

// New starts a server that runs until the test ends.
func New(t *testing.T) *Server {
	t.Helper()
	s := &Server{objects: map[string][]byte{}, uploads: map[string]map[int][]byte{}}
	srv := httptest.NewTLSServer(s)
	t.Cleanup(srv.Close)
	s.URL, s.CAFile = srv.URL, filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(s.CAFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw}),
		0o600); err != nil {
		t.Fatal(err)
	}
	return s
}

// Names returns the sorted names of all objects.
func (s *Server) Names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.objects))
}

// Unfinished returns the number of uploads that are neither completed nor aborted.
func (s *Server) Unfinished() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.uploads)
}

// Put stores an object, as another client would.
func (s *Server) Put(name string, data []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.objects[name] = data
}

// ServeHTTP answers a request.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	fault := ""
	if s.Fault != nil {
		fault = s.Fault(r)
	}
	rec := httptest.NewRecorder()
	switch fault {
	case "", "lost", "cut", "bare":
		s.serve(rec, r, body)
	case "dropped":
	default:
		refuse(rec, statusOf(fault, r), fault)
	}
	out := rec.Body.Bytes()
	if fault == "lost" || fault == "cut" && len(out) < 2 {
		panic(http.ErrAbortHandler)
	}
	maps.Copy(w.Header(), rec.Header())
	if r.Method != http.MethodHead {
		w.Header().Set("Content-Length", strconv.Itoa(len(out)))
	}
	w.WriteHeader(rec.Code)
	if fault == "bare" {
		_ = http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	}
	if fault == "cut" {
		_, _ = w.Write(out[:len(out)/2])
		panic(http.ErrAbortHandler)
	}
	_, _ = w.Write(out)
}

// statusOf follows "Error responses". CompleteMultipartUpload sends its header first, so its failure can have 200.
func statusOf(code string, r *http.Request) int {
	switch code {
	case "SlowDown", "ServiceUnavailable":
		return http.StatusServiceUnavailable
	case "InternalError":
		if r.Method == http.MethodPost && r.URL.Query().Has("uploadId") {
			return http.StatusOK
		}
		return http.StatusInternalServerError
	case "PermanentRedirect":
		return http.StatusMovedPermanently
	case "NoSuchUpload":
		return http.StatusNotFound
	}
	return http.StatusForbidden
}

func refuse(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>said the stand-in</Message></Error>", code)
}

func (s *Server) serve(w http.ResponseWriter, r *http.Request, body []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key, ok := strings.CutPrefix(r.URL.Path, "/"+Name+"/")
	q := r.URL.Query()
	sum := md5.Sum(body)
	want := r.Header.Get("Content-Md5")
	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "Credential="+ID+"/"):
		refuse(w, http.StatusForbidden, "InvalidAccessKeyId")
	case !ok:
		refuse(w, http.StatusNotFound, "NoSuchBucket")
	case want != "" && want != base64.StdEncoding.EncodeToString(sum[:]):
		refuse(w, http.StatusBadRequest, "BadDigest")
	case key == "" && q.Has("uploads"):
		answer(w, "ListMultipartUploadsResult", s.listUploads(q))
	case key == "":
		answer(w, "ListBucketResult", s.list(q))
	case r.Method == http.MethodPost || q.Has("uploadId"):
		s.multipart(w, r, key, body)
	case r.Method == http.MethodPut:
		s.objects[key] = body
		w.Header().Set("ETag", etag(body))
	case r.Method == http.MethodDelete:
		delete(s.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case s.objects[key] == nil:
		refuse(w, http.StatusNotFound, "NoSuchKey")
	default:
		w.Header().Set("ETag", etag(s.objects[key]))
		http.ServeContent(w, r, "", time.Unix(1e9, 0), bytes.NewReader(s.objects[key]))
	}
}

func etag(b []byte) string { return fmt.Sprintf(`"%x"`, md5.Sum(b)) }

type entry struct {
	Key       string
	Size      int    `xml:",omitempty"`
	UploadID  string `xml:"UploadId,omitempty"`
	Initiated string `xml:",omitempty"`
}

type listing struct {
	Contents              []entry
	Upload                []entry
	CommonPrefixes        []struct{ Prefix string }
	EncodingType          string `xml:",omitempty"`
	IsTruncated           bool
	NextContinuationToken string `xml:",omitempty"`
	NextKeyMarker         string `xml:",omitempty"`
}

func answer(w http.ResponseWriter, name string, v any) {
	_ = xml.NewEncoder(w).EncodeElement(v, xml.StartElement{Name: xml.Name{Local: name}})
}

// pageSize is small, because a page may hold fewer entries than were asked for.
const pageSize = 2

// listUploads follows ListMultipartUploads.
func (s *Server) listUploads(q url.Values) (out listing) {
	for _, key := range slices.Sorted(maps.Keys(s.uploads)) {
		if !strings.HasPrefix(key, q.Get("prefix")) || key <= q.Get("key-marker") {
			continue
		}
		if out.IsTruncated = len(out.Upload) == pageSize; out.IsTruncated {
			break
		}
		out.Upload = append(out.Upload, entry{Key: key, UploadID: "id", Initiated: s.Begun.UTC().Format(time.RFC3339)})
		out.NextKeyMarker = key
	}
	return out
}

// list follows ListObjectsV2, with its URL encoding of keys and its common prefixes.
func (s *Server) list(q url.Values) (out listing) {
	encode := func(key string) string { return key }
	if out.EncodingType = q.Get("encoding-type"); out.EncodingType == "url" {
		encode = url.QueryEscape
	}
	last, prefix := q.Get("continuation-token"), q.Get("prefix")
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		rest, ok := strings.CutPrefix(key, prefix)
		folder, _, below := strings.Cut(rest, "/")
		if below = below && q.Get("delimiter") == "/"; below {
			key = prefix + folder + "/"
		}
		if !ok || key <= last {
			continue
		}
		if out.IsTruncated = len(out.Contents)+len(out.CommonPrefixes) == pageSize; out.IsTruncated {
			out.NextContinuationToken = last
			break
		}
		if last = key; below {
			out.CommonPrefixes = append(out.CommonPrefixes, struct{ Prefix string }{encode(key)})
		} else {
			out.Contents = append(out.Contents, entry{Key: encode(key), Size: len(s.objects[key])})
		}
	}
	return out
}

// multipart follows CreateMultipartUpload, UploadPart, AbortMultipartUpload and CompleteMultipartUpload. The object
// consists of the parts that the last call names, and its ETag is no digest of its content.
func (s *Server) multipart(w http.ResponseWriter, r *http.Request, key string, body []byte) {
	parts := s.uploads[key]
	switch {
	case r.URL.Query().Has("uploads"):
		s.uploads[key] = map[int][]byte{}
		answer(w, "InitiateMultipartUploadResult", struct{ UploadId string }{"id"})
	case parts == nil:
		refuse(w, http.StatusNotFound, "NoSuchUpload")
	case r.Method == http.MethodPut:
		n, _ := strconv.Atoi(r.URL.Query().Get("partNumber"))
		parts[n] = body
		w.Header().Set("ETag", etag(body))
	case r.Method == http.MethodDelete:
		delete(s.uploads, key)
		w.WriteHeader(http.StatusNoContent)
	default:
		var named struct {
			Part []struct {
				PartNumber int
				ETag       string
			}
		}
		if xml.Unmarshal(body, &named) != nil || len(named.Part) == 0 {
			refuse(w, http.StatusBadRequest, "MalformedXML")
			return
		}
		var all []byte
		for i, p := range named.Part {
			if i > 0 && p.PartNumber <= named.Part[i-1].PartNumber {
				refuse(w, http.StatusBadRequest, "InvalidPartOrder")
				return
			}
			if strings.Trim(p.ETag, `"`) != strings.Trim(etag(parts[p.PartNumber]), `"`) {
				refuse(w, http.StatusBadRequest, "InvalidPart")
				return
			}
			all = append(all, parts[p.PartNumber]...)
		}
		s.objects[key] = all
		delete(s.uploads, key)
		answer(w, "CompleteMultipartUploadResult", struct{ Bucket, Key, ETag string }{Name, key, etag(body)})
	}
}

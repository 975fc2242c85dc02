// Package standin is a small server that speaks as much of S3 as backups need, for tests. It has one bucket, verifies
// no signatures, and injects faults on request.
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
	// and drops the response, "cut" truncates the response, and "bare" sends only its header.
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
	default:
		refuse(rec, http.StatusForbidden, fault)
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
		answer(w, "ListMultipartUploadsResult", uploadsOf(s.uploads, s.Begun))
	case key == "":
		answer(w, "ListBucketResult", s.list(q.Get("prefix")))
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
	Contents []entry
	Upload   []entry
}

func answer(w http.ResponseWriter, name string, v any) {
	_ = xml.NewEncoder(w).EncodeElement(v, xml.StartElement{Name: xml.Name{Local: name}})
}

func uploadsOf(all map[string]map[int][]byte, begun time.Time) (out listing) {
	for key := range all {
		out.Upload = append(out.Upload, entry{Key: key, UploadID: "id", Initiated: begun.UTC().Format(time.RFC3339)})
	}
	return out
}

func (s *Server) list(prefix string) (out listing) {
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		if strings.HasPrefix(key, prefix) {
			out.Contents = append(out.Contents, entry{Key: key, Size: len(s.objects[key])})
		}
	}
	return out
}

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
		var all []byte
		for _, n := range slices.Sorted(maps.Keys(parts)) {
			all = append(all, parts[n]...)
		}
		s.objects[key] = all
		delete(s.uploads, key)
		answer(w, "CompleteMultipartUploadResult", struct{ Bucket, Key, ETag string }{Name, key, etag(all)})
	}
}

package manifest

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// ReadPaths adds the records of files and folders. The path - stands for stdin.
func (in *Input) ReadPaths(paths []string, stdin io.Reader) {
	in.Faults.Max = MaxFaults
	r := &pathReader{in: in, room: MaxBytes}
	for _, path := range paths {
		if path == "-" {
			r.read("stdin", stdin)
		} else if info, err := os.Stat(path); err == nil && info.IsDir() {
			r.folder(path, []fs.FileInfo{info})
		} else {
			r.file(path)
		}
	}
}

type pathReader struct {
	in   *Input
	room int // the bytes that may still be read
}

func (r *pathReader) fail(path string, err error) {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		err = e.Err
	}
	r.in.Faults.Add(path, "%v", err)
}

// folder reads the files in and below a folder, by name. It follows links, and anything that it cannot read is a fault:
// the records of a file that was passed over would be pruned. above holds the folders that lead here.
func (r *pathReader) folder(dir string, above []fs.FileInfo) {
	names, err := os.ReadDir(dir)
	if err != nil {
		r.fail(dir, err)
	}
	for _, e := range names {
		path := filepath.Join(dir, e.Name())
		if strings.HasPrefix(e.Name(), ".") {
			continue
		}
		switch info, err := os.Stat(path); {
		case err != nil:
			r.fail(path, err)
		case info.IsDir() && slices.ContainsFunc(above, func(o fs.FileInfo) bool { return os.SameFile(o, info) }):
			r.in.Faults.Add(path, "this symbolic link points to one of its parent directories")
		case info.IsDir():
			r.folder(path, append(above, info))
		case !isManifest(e.Name()):
		case !info.Mode().IsRegular():
			r.in.Faults.Add(path, "it is not a regular file")
		default:
			r.file(path)
		}
	}
}

func isManifest(name string) bool {
	name = strings.ToLower(name)
	return slices.Contains([]string{".yaml", ".yml", ".json"}, filepath.Ext(name)) &&
		name != "schema.json" && !strings.HasSuffix(name, ".schema.json")
}

func (r *pathReader) file(path string) {
	f, err := os.Open(path)
	if err != nil {
		r.fail(path, err)
		return
	}
	defer f.Close()
	r.read(path, f)
}

func (r *pathReader) read(name string, from io.Reader) {
	data, err := io.ReadAll(io.LimitReader(from, int64(r.room)+1))
	switch {
	case err != nil:
		r.fail(name, err)
	case len(data) > r.room:
		r.room = 0
		r.in.Faults.Add(name, "the files are larger than %d MiB in total", MaxBytes>>20)
	default:
		r.room -= len(data)
		r.in.Read(name, data)
	}
}

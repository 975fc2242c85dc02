package main

import (
	"archive/zip"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
)

// admin packs the admin program for a platform such as darwin/arm64, and returns the file's name. Both macOS and
// Windows open a zip file without further tools.
func (o *options) admin(w io.Writer, platform string) (string, error) {
	system, arch, _ := strings.Cut(platform, "/")
	program := map[string]string{"darwin": "countersign", "windows": "countersign.exe"}[system]
	if program == "" || arch == "" {
		return "", errors.New("the platform must be darwin/ARCH or windows/ARCH")
	}

	folder := fileName("countersign-" + o.version + "-" + system + "-" + arch)
	archive := zip.NewWriter(w)
	for _, f := range []file{
		{filepath.Join(o.stage, platform, program), program, 0o755},
		{filepath.Join(o.root, "LICENSE"), "LICENSE", 0o644},
		{filepath.Join(o.stage, platform, noticesName), noticesName, 0o644},
	} {
		data, err := os.ReadFile(f.from)
		if err != nil {
			return "", fmt.Errorf("%w. Build it with \"make admin\"", err)
		}

		header := &zip.FileHeader{Name: path.Join(folder, f.to), Method: zip.Deflate, Modified: o.created}
		header.SetMode(f.mode)
		entry, err := archive.CreateHeader(header)
		if err != nil {
			return "", err
		}
		if _, err := entry.Write(data); err != nil {
			return "", err
		}
	}
	return folder + ".zip", archive.Close()
}

package csi

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// Under enforcing SELinux, a container can open only files with a container type, which files below /run lack. The
// kubelet relabels only writable volumes, and seLinuxMount applies only to persistent ones, so the driver has to label
// its volumes itself.

const (
	labelName = "security.selinux"
	// containerFile is the type that every container may read. We set no categories, because the mount already decides
	// which container reaches the folder.
	containerFile = "container_file_t"
	maxLabel      = 4096 // the kernel's: a page
)

// containerLabel derives the label (USER:ROLE:TYPE:LEVEL) for containers from an existing one.
func containerLabel(old string) (string, error) {
	parts := strings.SplitN(old, ":", 4)
	if len(parts) < 3 || parts[0] == "" {
		return "", fmt.Errorf("%q does not have the form of an SELinux label", old)
	}
	label := parts[0] + ":object_r:" + containerFile
	if len(parts) == 4 { // a policy without levels does not accept one
		label += ":s0"
	}
	return label, nil
}

// labelForPods lets containers open a folder and its content. Files created later inherit the folder's type. The folder
// is labelled last, so that its label reveals an interrupted run. Without SELinux there is no label, and nothing to do.
func labelForPods(folder string) error {
	label, err := newLabel(folder)
	if err != nil || label == "" {
		return err
	}
	err = filepath.WalkDir(folder, func(path string, _ fs.DirEntry, err error) error {
		if err != nil || path == folder {
			return err
		}
		return setLabel(path, label)
	})
	if err != nil {
		return err
	}
	return setLabel(folder, label)
}

// LabelSocket lets containers open the node's public socket and its folder. Other existing files there, such as the
// volumes of pods, stay closed to them.
func LabelSocket(path string) error {
	for _, p := range []string{path, filepath.Dir(path)} {
		label, err := newLabel(p)
		if err == nil && label != "" {
			err = setLabel(p, label)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// newLabel is the label that path needs for containers; empty if it has that, or there are no labels.
func newLabel(path string) (string, error) {
	old, err := labelOf(path)
	if err != nil || old == "" {
		return "", err
	}
	label, err := containerLabel(old)
	if err != nil || label == old {
		return "", err
	}
	return label, nil
}

func setLabel(path, label string) error {
	if err := unix.Lsetxattr(path, labelName, append([]byte(label), 0), 0); err != nil {
		return fmt.Errorf("setting the SELinux label of %s to %s: %w", path, label, err)
	}
	return nil
}

// labelOf is empty where there are no labels.
func labelOf(path string) (string, error) {
	raw := make([]byte, maxLabel)
	n, err := unix.Lgetxattr(path, labelName, raw)
	if errors.Is(err, unix.ENODATA) || errors.Is(err, unix.EOPNOTSUPP) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("reading the SELinux label of %s: %w", path, err)
	}
	return strings.TrimRight(string(raw[:n]), "\x00"), nil
}

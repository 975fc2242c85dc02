package csi

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

func TestContainerLabel(t *testing.T) {
	for old, want := range map[string]string{
		"system_u:object_r:var_run_t:s0": "system_u:object_r:container_file_t:s0",
		// another container's alone
		"system_u:object_r:container_file_t:s0:c12,c34": "system_u:object_r:container_file_t:s0",
		"system_u:object_r:container_file_t:s0":         "system_u:object_r:container_file_t:s0",
		"user_u:object_r:tmpfs_t":                       "user_u:object_r:container_file_t",
		"unlabeled":                                     "",
		"":                                              "",
	} {
		if got, err := containerLabel(old); got != want || (err != nil) != (want == "") {
			t.Errorf("%q becomes %q, %v", old, got, err)
		}
	}
}

// TestLabelForPods: everything in a volume gets the container type, but link targets do not. The test runs without
// SELinux: labels are written and read, but not enforced.
func TestLabelForPods(t *testing.T) {
	dir, err := os.MkdirTemp("/dev/shm", "cs-")
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	volume, outside := filepath.Join(dir, "volume"), filepath.Join(dir, "outside")
	if err := errors.Join(os.MkdirAll(filepath.Join(volume, "..1"), 0o755),
		os.WriteFile(filepath.Join(volume, "..1", "key.pem"), nil, 0o600), os.WriteFile(outside, nil, 0o600),
		os.Symlink(outside, filepath.Join(volume, "..1", "link"))); err != nil {
		t.Fatal(err)
	}
	if err := labelForPods(volume); err != nil {
		t.Fatalf("without labels: %v", err)
	}
	if l, err := labelOf(volume); l != "" || err != nil {
		t.Skipf("this machine has SELinux: %q, %v", l, err)
	}
	all := []string{volume, filepath.Join(volume, "..1"), filepath.Join(volume, "..1", "key.pem"), outside, dir}
	for _, path := range all {
		if err := unix.Lsetxattr(path, labelName, []byte("system_u:object_r:var_run_t:s0\x00"), 0); err != nil {
			t.Skipf("labels cannot be written here: %v", err)
		}
	}
	labelled := func(open ...string) {
		t.Helper()
		for _, path := range all {
			want := "system_u:object_r:var_run_t:s0"
			if slices.Contains(open, path) {
				want = "system_u:object_r:container_file_t:s0"
			}
			if got, err := labelOf(path); got != want || err != nil {
				t.Errorf("%s has the label %q, %v", path, got, err)
			}
		}
	}
	// A socket for all pods opens its folder, and nothing else in there.
	if err := LabelSocket(volume); err != nil {
		t.Fatal(err)
	}
	labelled(volume, dir)
	if err := unix.Lsetxattr(volume, labelName, []byte("system_u:object_r:var_run_t:s0\x00"), 0); err != nil {
		t.Fatal(err)
	}
	if err := labelForPods(volume); err != nil {
		t.Fatal(err)
	}
	labelled(append(all[:3:3], dir)...)
}

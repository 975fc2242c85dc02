package main

import (
	"archive/zip"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestAdminArchives(t *testing.T) {
	out := t.TempDir()
	err := run([]string{
		"-stage", stage(t), "-out", out, "-version", "1.2.3-rc.1", "-arch", "", "-admin", "darwin/arm64 windows/amd64",
	}, io.Discard)
	if err != nil {
		t.Fatal(err)
	}

	programs := map[string]string{"darwin/arm64": "countersign", "windows/amd64": "countersign.exe"}
	for platform, program := range programs {
		folder := "countersign-1.2.3-rc.1-" + strings.Replace(platform, "/", "-", 1)
		archive, err := zip.OpenReader(filepath.Join(out, folder+".zip"))
		if err != nil {
			t.Fatal(err)
		}
		defer archive.Close()

		for name, want := range map[string]string{program: platform, noticesName: platform, "LICENSE": "Apache"} {
			if got, err := fs.ReadFile(archive, folder+"/"+name); !strings.Contains(string(got), want) {
				t.Errorf("%s/%s has %q (%v), want %q in it", folder, name, got, err, want)
			}
		}
		if info, err := fs.Stat(archive, folder+"/"+program); err != nil || info.Mode() != 0o755 {
			t.Errorf("the program in %s is %v (%v), want mode 0755", folder, info, err)
		}
	}
}

func TestMakeDevNeedsLinux(t *testing.T) {
	bin := t.TempDir()
	if err := os.WriteFile(filepath.Join(bin, "uname"), []byte("#!/bin/sh\necho $KERNEL\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	for system, stops := range map[string]bool{"KERNEL=Linux": false, "KERNEL=Darwin": true, "OS=Windows_NT": true} {
		for _, target := range []string{"dev", "demo"} {
			cmd := exec.Command("make", "-n", "-C", "../..", target)
			cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), system)
			out, err := cmd.CombinedOutput()
			advises, builds := strings.Contains(string(out), "Linux VM"), strings.Contains(string(out), "cmd/build")
			if (err != nil) != stops || advises != stops || builds == stops {
				t.Errorf("make %s with %s: %v: %s\nwant it to stop with advice: %t", target, system, err, out, stops)
			}
		}
	}
}

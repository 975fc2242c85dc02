package state

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestClusterFileSample(t *testing.T) {
	sample := must(os.ReadFile("testdata/cluster.json"))
	c := must(parseCluster(sample))
	if !c.HasServers([]string{"b:1", "a:1"}) || c.HasServers([]string{"a:1"}) {
		t.Errorf("the servers %v do not count as exactly a:1 and b:1", c.Servers)
	}

	f := ClusterFile{Path: filepath.Join(t.TempDir(), "data", "cluster.json")}
	defer f.Close()
	save := func() os.FileInfo {
		if err := f.Save(c); err != nil {
			t.Fatal(err)
		}
		return must(os.Stat(f.Path))
	}
	first := save()
	if got := must(os.ReadFile(f.Path)); !bytes.Equal(got, sample) {
		t.Errorf("saved %s, want %s", got, sample)
	}
	slices.Reverse(c.Members)
	if !os.SameFile(first, save()) {
		t.Error("the file was written again, although only the order of the members has changed")
	}

	if err := os.Chmod(f.Path, 0o666); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Read(); err == nil {
		t.Error("the roots were taken from a file that anyone can write")
	}
}

func TestClusterFileReplacesNothingElse(t *testing.T) {
	sample := must(os.ReadFile("testdata/cluster.json"))
	for name, data := range map[string][]byte{
		"an agent's key":  must(os.ReadFile("testdata/key.json")),
		"a machine's key": []byte("-----BEGIN PRIVATE KEY-----\n"),
		"a newer version": bytes.Replace(sample, []byte(`"version":1`), []byte(`"version":2`), 1),
	} {
		f := ClusterFile{Path: filepath.Join(t.TempDir(), "file")}
		if err := os.WriteFile(f.Path, data, 0o600); err != nil {
			t.Fatal(err)
		}
		err := f.Save(must(parseCluster(sample)))
		f.Close()
		if err == nil || !bytes.Equal(must(os.ReadFile(f.Path)), data) {
			t.Errorf("%s: got %v, want an error and an unchanged file", name, err)
		}
	}
}

func FuzzClusterFile(f *testing.F) {
	f.Add(must(os.ReadFile("testdata/cluster.json")))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := parseCluster(data)
		if err != nil {
			return
		}
		one := must(encodeCluster(c))
		if two := must(encodeCluster(must(parseCluster(one)))); !bytes.Equal(one, two) {
			t.Errorf("%s became %s", one, two)
		}
	})
}

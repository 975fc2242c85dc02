package config

import (
	"strings"
	"testing"
)

func TestParseBucket(t *testing.T) {
	for raw, want := range map[string]Bucket{
		"s3://backups/prod/ca?endpoint=https://s3.example.org:9000&region=eu-1": {
			Name: "backups", Prefix: "prod/ca", Endpoint: "https://s3.example.org:9000", Region: "eu-1",
		},
		"s3://backups?region=eu-central-1": {
			Name: "backups", Endpoint: "https://s3.eu-central-1.amazonaws.com", Region: "eu-central-1",
		},
		"s3://backups/?endpoint=http://127.0.0.1:9000": {
			Name: "backups", Endpoint: "http://127.0.0.1:9000", Region: "us-east-1",
		},
		"s3://backups/?endpoint=http://s3.example.org&insecure=true": {
			Name: "backups", Endpoint: "http://s3.example.org", Region: "us-east-1",
		},
	} {
		got, err := ParseBucket(raw)
		got.query = ""
		if err != nil || got != want {
			t.Errorf("%s: %+v, %v", raw, got, err)
		}
	}
	for raw, says := range map[string]string{
		"s3://":                                                   "not a valid bucket name",
		"s3://B_/x?region=eu-1":                                   "not a valid bucket name",
		"s3://backups/x":                                          "needs region=REGION (for Amazon S3) or endpoint",
		"s3://backups/a//b?region=eu-1":                           "not a valid bucket prefix",
		"s3://backups/a/../b?region=eu-1":                         "not a valid bucket prefix",
		"s3://backups?region=eu-1&region=eu-2":                    "more than once",
		"s3://backups?region=eu.example.org/":                     "not a valid region",
		"s3://backups?endpoint=http://s3.example.org":             "must use https",
		"s3://backups?endpoint=http://s3.example.org&insecure=no": `must be "true" or omitted`,
		"s3://backups?endpoint=https://s3.example.org/path":       "without a path",
		"s3://backups?endpoint=s3.example.org":                    "must be https://HOST",
		"s3://id:secret@backups?region=eu-1":                      "must not contain credentials",
		"s3://backups?region=eu-1&secret_key=secret":              "use backup.credentials_file",
		"s3://backups?endpoint=https://id:secret@s3.example.org":  "without a path",
		"s3://backups?region=eu-1&secret=%zz":                     "invalid query string",
		"s3://id:secret@backups:x?region=eu-1":                    "expected s3://",
	} {
		_, err := ParseBucket(raw)
		if err == nil || !strings.Contains(err.Error(), says) || strings.Contains(err.Error(), "=secret") ||
			strings.Contains(err.Error(), ":secret") {
			t.Errorf("%s: %v, want %q", raw, err, says)
		}
	}
}

// TestBucketObject: the URL that a member reports for a backup opens that backup.
func TestBucketObject(t *testing.T) {
	const place = "s3://backups/prod?endpoint=https://s3.example.org&region=eu-1"
	b, err := ParseBucket(place)
	if err != nil {
		t.Fatal(err)
	}
	if got := b.Object(""); got != place {
		t.Errorf("%s became %s", place, got)
	}
	for _, name := range []string{"countersign-ca-1-20270102T030405Z.backup", "a b?c&d%.backup"} {
		o, err := ParseBucket(b.Object(name))
		if err != nil {
			t.Fatal(err)
		}
		if dir, got := o.Split(); got != name || dir != b {
			t.Errorf("%s is %q in %+v", b.Object(name), got, dir)
		}
	}
}

func FuzzParseBucket(f *testing.F) {
	f.Add("s3://backups/prod/ca?endpoint=https://s3.example.org:9000&region=eu-1", "a.backup")
	f.Add("s3://backups?region=eu-1", "a b?c&d%.backup")
	f.Add("s3://backups/%2f?endpoint=http://[::1]:9000&insecure=true", "x")
	f.Fuzz(func(t *testing.T, raw, name string) {
		b, err := ParseBucket(raw)
		if err != nil {
			return
		}
		if again, err := ParseBucket(b.Object("")); err != nil || again != b {
			t.Fatalf("%q is %+v, and %q is %+v, %v", raw, b, b.Object(""), again, err)
		}
		o, err := ParseBucket(b.Object(name))
		if err != nil || name == "" || strings.Contains(name, "/") || name == "." || name == ".." {
			return
		}
		if dir, got := o.Split(); got != name || dir != b {
			t.Fatalf("%q in %+v became %q in %+v", name, b, got, dir)
		}
	})
}

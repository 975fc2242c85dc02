package config

import (
	"cmp"
	"path"
	"time"
)

// This file has the settings of the audit log.

// Audit is where decisions are recorded before they take effect.
type Audit struct {
	File     *AuditFile    `yaml:"file"`   // default: in data_dir
	Stdout   bool          `yaml:"stdout"` // also write each record to standard output
	Syslog   *AuditSyslog  `yaml:"syslog"`
	Deadline time.Duration `yaml:"deadline"` // how long a decision waits for its record before it fails
}

// AuditFile configures the audit files, which need a folder of their own.
type AuditFile struct {
	Dir     string        `yaml:"dir"`      // the directory of the audit log; default: audit in data_dir
	MaxSize int64         `yaml:"max_size"` // the size limit of one file, such as 64MiB
	Keep    time.Duration `yaml:"keep"`     // how long a full file is kept
	// the size limit of all files together; the oldest are deleted first, and sooner if the disk fills up; default: 80
	// % of the space that other data leaves on the file system that holds dir
	KeepBytes int64 `yaml:"keep_bytes"`
	Reserve   int64 `yaml:"reserve"` // bytes reserved for recording events while the disk is full
	Off       bool  `yaml:"off"`     // no files: another sink must be set
	// compress full files with Zstandard, and index them for searches by SPIFFE ID; "countersign init" and
	// "helm install" set it
	Compress bool `yaml:"compress"`
}

// AuditSyslog is a collector that speaks RFC 5424 over TLS (RFC 5425).
type AuditSyslog struct {
	Address  string `yaml:"address"`   // host:port
	CAFile   string `yaml:"ca_file"`   // PEM, for the collector's certificate; default: the system's roots
	CertFile string `yaml:"cert_file"` // this member's client certificate; empty: none
	KeyFile  string `yaml:"key_file"`  // PEM, the key of cert_file
	Required bool   `yaml:"required"`  // a decision also waits for this sink
}

func (a *Audit) complete(dataDir string) {
	if a.File == nil {
		a.File = &AuditFile{}
	}
	def(&a.File.Dir, path.Join(dataDir, "audit"))
	a.File.MaxSize = cmp.Or(a.File.MaxSize, 64<<20)
	a.File.Reserve = cmp.Or(a.File.Reserve, 8<<20)
	defDuration(&a.File.Keep, 90*24*time.Hour)
	defDuration(&a.Deadline, 2*time.Second)
}

func (a *Audit) validate(f *faults) {
	f.ttl("audit.deadline", a.Deadline, 100*time.Millisecond, time.Minute)
	if a.File.Off && !a.Stdout && a.Syslog == nil {
		f.add("audit: file.off is set, but there is no other destination for the audit log, so every audited request " +
			"would fail. Set audit.stdout or audit.syslog")
	}
	if !a.File.Off {
		f.absolute("audit.file.dir", a.File.Dir)
		if a.File.MaxSize < 1<<20 || a.File.MaxSize > 1<<40 {
			f.add("audit.file.max_size is %d bytes, but must be from 1MiB to 1TiB", a.File.MaxSize)
		} else if a.File.KeepBytes != 0 && a.File.KeepBytes < 2*a.File.MaxSize {
			f.add("audit.file.keep_bytes is %d, but must be 0 or at least twice max_size", a.File.KeepBytes)
		}
		if a.File.Reserve < 1<<16 {
			f.add("audit.file.reserve is %d bytes, but must be at least 64KiB", a.File.Reserve)
		}
		f.ttl("audit.file.keep", a.File.Keep, time.Hour, 100*365*24*time.Hour)
	}
	if s := a.Syslog; s != nil {
		f.address("audit.syslog.address", s.Address)
		if (s.CertFile == "") != (s.KeyFile == "") {
			f.add("audit.syslog: cert_file and key_file must be set together")
		}
	}
}

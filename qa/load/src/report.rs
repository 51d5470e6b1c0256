//! Formats the results of a run, using fio's field names where they exist.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The latency percentiles included in the JSON report.
const PERCENTILES: [f64; 10] = [1.0, 5.0, 10.0, 50.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.99];

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// I/O size in bytes.
    pub bs: u64,
    /// Time from the first submission to the last completion.
    pub elapsed: Duration,
    /// Read latencies from submission to completion, in nanoseconds.
    pub read_ns: Histogram<u64>,
    /// Write latencies from submission to completion, in nanoseconds.
    pub write_ns: Histogram<u64>,
    /// User CPU time that this process used during the run.
    pub user: Duration,
    /// System CPU time that this process used during the run.
    pub system: Duration,
    /// Number of sessions.
    pub sessions: u16,
    /// Queue depth per session.
    pub iodepth: u32,
}

impl Report {
    /// Returns the number of completed I/Os.
    #[must_use]
    pub fn total_ios(&self) -> u64 {
        self.read_ns.len() + self.write_ns.len()
    }

    /// Returns the I/O operations per second.
    #[must_use]
    pub fn iops(&self) -> f64 {
        self.total_ios() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the CPU time per I/O, in microseconds.
    #[must_use]
    pub fn cpu_us_per_io(&self) -> f64 {
        (self.user + self.system).as_secs_f64() * 1e6 / self.total_ios().max(1) as f64
    }

    fn direction(&self, latency: &Histogram<u64>) -> Value {
        if latency.is_empty() {
            return json!({ "io_bytes": 0, "bw_bytes": 0, "bw": 0, "iops": 0.0, "runtime": 0, "total_ios": 0, "short_ios": 0 });
        }
        let bytes = latency.len() * self.bs;
        let bytes_per_second = bytes as f64 / self.elapsed.as_secs_f64();
        let percentiles: serde_json::Map<String, Value> =
            PERCENTILES.iter().map(|p| (format!("{p:.6}"), latency.value_at_percentile(*p).into())).collect();
        let times = json!({
            "min": latency.min(),
            "max": latency.max(),
            "mean": latency.mean(),
            "stddev": latency.stdev(),
            "N": latency.len(),
            "percentile": percentiles,
        });
        json!({
            "io_bytes": bytes,
            "io_kbytes": bytes >> 10,
            "bw_bytes": bytes_per_second as u64,
            "bw": (bytes_per_second / 1024.0) as u64,
            "iops": latency.len() as f64 / self.elapsed.as_secs_f64(),
            "runtime": self.elapsed.as_millis() as u64,
            "total_ios": latency.len(),
            "short_ios": 0,
            // fio separates submission and completion latency. Here both fields count from when the command is queued
            // for sending.
            "lat_ns": times,
            "clat_ns": times,
        })
    }

    /// Formats the report like `fio --output-format=json`, with the extra field `cpu_us_per_io`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let percent = |time: Duration| time.as_secs_f64() * 100.0 / self.elapsed.as_secs_f64();
        json!({
            "lus-load version": env!("CARGO_PKG_VERSION"),
            "jobs": [{
                "jobname": "lus-load",
                "error": 0,
                "job options": { "bs": self.bs.to_string(), "iodepth": self.iodepth.to_string(), "numjobs": self.sessions.to_string() },
                "read": self.direction(&self.read_ns),
                "write": self.direction(&self.write_ns),
                "usr_cpu": percent(self.user),
                "sys_cpu": percent(self.system),
                "cpu_us_per_io": self.cpu_us_per_io(),
            }],
        })
    }

    /// Formats the report as a human-readable summary.
    #[must_use]
    pub fn to_text(&self) -> String {
        let elapsed = self.elapsed.as_secs_f64();
        let mut text = String::new();
        for (name, latency) in [("read", &self.read_ns), ("write", &self.write_ns)] {
            if latency.is_empty() {
                continue;
            }
            let us = |percentile| latency.value_at_percentile(percentile) as f64 / 1e3;
            let iops = latency.len() as f64 / elapsed;
            text += &format!(
                "{name} IOPS {iops:.0}  {:.1} MB/s  p50 {:.0} us  p99 {:.0} us  CPU {:.2} us per I/O  ({} I/Os in {elapsed:.2} s)\n",
                iops * self.bs as f64 / 1e6,
                us(50.0),
                us(99.0),
                self.cpu_us_per_io(),
                latency.len(),
            );
        }
        if text.is_empty() {
            text = format!("{} idle sessions for {elapsed:.2} s\n", self.sessions);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_report_follows_the_fio_format() {
        let mut read_ns = Histogram::new(3).unwrap();
        (1..=1000).for_each(|i| read_ns.record(i * 1000).unwrap());
        let mut report = Report {
            bs: 4096,
            elapsed: Duration::from_secs(2),
            read_ns,
            write_ns: Histogram::new(3).unwrap(),
            user: Duration::from_millis(100),
            system: Duration::from_millis(300),
            sessions: 1,
            iodepth: 4,
        };
        let json = report.to_json();
        let read = &json["jobs"][0]["read"];
        assert_eq!((read["iops"].as_f64(), read["total_ios"].as_u64()), (Some(500.0), Some(1000)));
        assert_eq!(
            (read["io_bytes"].as_u64(), read["bw_bytes"].as_u64()),
            (Some(4_096_000), Some(2_048_000))
        );
        let p50 = read["clat_ns"]["percentile"]["50.000000"].as_f64().unwrap();
        assert!((499_000.0..502_000.0).contains(&p50), "{p50}");
        assert!(read["clat_ns"]["percentile"]["99.000000"].as_u64().unwrap() >= 989_000);
        assert_eq!(read["lat_ns"], read["clat_ns"]);
        assert_eq!(json["jobs"][0]["write"]["total_ios"], 0);
        assert_eq!(
            (json["jobs"][0]["usr_cpu"].as_f64(), json["jobs"][0]["sys_cpu"].as_f64()),
            (Some(5.0), Some(15.0))
        );
        assert_eq!(json["jobs"][0]["cpu_us_per_io"], 400.0);
        assert!(report.to_text().starts_with("read IOPS 500 "), "{}", report.to_text());

        report.write_ns.record_n(7000, 3000).unwrap();
        let json = report.to_json();
        let (read, write) = (&json["jobs"][0]["read"], &json["jobs"][0]["write"]);
        assert_eq!((read["iops"].as_f64(), write["iops"].as_f64()), (Some(500.0), Some(1500.0)));
        assert_eq!(json["jobs"][0]["cpu_us_per_io"], 100.0);
        assert!(report.to_text().contains("\nwrite IOPS 1500 "), "{}", report.to_text());
        (report.read_ns, report.write_ns) = (Histogram::new(3).unwrap(), Histogram::new(3).unwrap());
        assert!(report.to_text().starts_with("1 idle"), "{}", report.to_text());
    }
}

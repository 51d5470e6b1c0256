<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Ceph LUS</short>
  <description>The iSCSI and NVMe/TCP portals of a LUS gateway. Enable this service in the zone of the hosts.</description>
  <port protocol="tcp" port="3260"/>
  <port protocol="tcp" port="4420"/>
  <port protocol="tcp" port="8009"/>
</service>
